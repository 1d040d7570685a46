"""The faults of a custom sender, scheduler, key store or credential verifier affect only their own call."""

import asyncio
import math
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from postseal.database.access import Access
from postseal.delivery.push import http
from postseal.delivery.push.http import CheckedSender
from postseal.registry.authentication import Caller, Role
from postseal.registry.signing_keys import SigningFailed, sign
from postseal.rules.delivery import AttemptResult, Code
from postseal.service.compose import running_service
from postseal.service.worker import composed_worker
from postseal.settings import Settings

pytestmark = pytest.mark.anyio


async def await_cancelled_task(*_: object) -> None:
    task = asyncio.create_task(asyncio.Event().wait())
    task.cancel()
    await task


async def hang(*_: object) -> None:
    await asyncio.Event().wait()


async def send(**behaviour: Any) -> AttemptResult:
    return await CheckedSender(Mock(send=AsyncMock(**behaviour)), timeout_s=0).send(Mock())


async def test_a_key_store_that_awaits_a_cancelled_task_fails_to_sign():
    """Regression: the relay took the error for a crash, and the process exited."""
    with pytest.raises(SigningFailed, match="RuntimeError"):
        await sign(Mock(sign=await_cancelled_task), "acme", "key", b"", b"")


async def test_a_sender_that_awaits_a_cancelled_task_has_failed():
    """Regression: the worker took the error for a shutdown, and repeated the push without a pause."""
    with pytest.raises(RuntimeError):
        await send(side_effect=await_cancelled_task)


async def test_a_real_cancellation_passes_through_a_sender():
    sending = asyncio.create_task(CheckedSender(Mock(send=AsyncMock(side_effect=hang)), 3_600).send(Mock()))
    await asyncio.sleep(0)
    sending.cancel()
    await asyncio.wait([sending])
    assert sending.cancelled()


async def test_a_sender_that_hangs_times_out(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(http, "SENDER_GRACE_S", 0)
    assert await asyncio.wait_for(send(side_effect=hang), 60) == AttemptResult(Code.SEND_TIMEOUT)


async def test_a_senders_result_can_always_be_stored():
    """Regression: the whole batch stayed unsettled, so other deliveries were sent again."""
    valid = AttemptResult(Code.STATUS_5XX, retry_after_s=3, status=503)
    assert await send(return_value=valid) == valid
    odd = AttemptResult(Code.STATUS_5XX, retry_after_s=math.nan, status=40_001)
    assert await send(return_value=odd) == AttemptResult(Code.STATUS_5XX)
    for wrong in (None, msgspec.structs.replace(valid, retry_after_s="3")):
        with pytest.raises((TypeError, msgspec.ValidationError)):
            await send(return_value=wrong)


async def test_the_worker_contains_its_sender_and_its_scheduler(
    access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.worker.DATABASE_RETRY_S", 0)
    cancelled, due = asyncio.CancelledError(), [Mock()]
    scheduler = Mock(next_batch=AsyncMock(side_effect=[cancelled, due]))
    settings = Settings(data_dir=str(tmp_path), poll_s=0.01)
    async with composed_worker(settings, access, scheduler=lambda _: scheduler, sender=Mock()) as delivery:
        assert {type(delivery.worker._sender), type(delivery.pusher._sender)} == {CheckedSender}
        assert await delivery.worker._wait_for_batch() == due


async def test_a_verifiers_slip_grants_no_access(access: Access):
    """Regression: the role "device" skipped the checks for devices, and "apollo-staging" allowed the project apollo."""
    exact = Caller("acme", "d1", "d1", Role.DEVICE, "id", frozenset({"apollo"}))
    verifier = Mock(verify=AsyncMock(return_value=replace(exact, role="device", projects=["apollo"])))
    async with running_service(Settings(), access, verifier=verifier, sender=Mock()) as service:
        assert isinstance(service.sender, CheckedSender)
        identity = await service.authenticator.identify("::1", "first")
        assert (identity, identity.role is Role.DEVICE) == (exact, True)
        verifier.verify.return_value = replace(exact, projects="apollo-staging")
        with pytest.raises(TypeError):
            await service.authenticator.identify("::1", "second")
        verifier.verify.side_effect = await_cancelled_task
        with pytest.raises(RuntimeError):
            await service.authenticator.identify("::1", "third")
