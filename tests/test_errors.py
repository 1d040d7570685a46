"""Errors can leave a worker process."""

import pickle

import pytest

from postseal.consumer.commands import CommandError, CommandStatus, CommandTimeout
from postseal.device import Reject
from postseal.device.network.responses import HiddenRefusal
from postseal.errors import KeyUnusable, Reason, Refused, TenantFenced, Unreachable


@pytest.mark.parametrize(
    "error",
    [
        HiddenRefusal(401, "Check the gateway."),
        Unreachable("no route", 5.0, "Check the network.", code="offline"),
        KeyUnusable("the key is damaged"),
        Refused(Reason.REQUEST_INVALID, "a detail", wire_reason="newer_reason"),
        TenantFenced(),
        CommandError(CommandStatus("c1", "d1", "expired", done=True, value=None, code=None, text=None)),
        CommandTimeout(CommandStatus("c1", "d1", "pending", done=False, value=None, code=None, text=None)),
        Reject("busy", "a job is running"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_error_survives_pickling(error: Exception):
    """Regression: a gateway's error page in a worker made a `multiprocessing.Pool` hang."""
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - our own bytes
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


@pytest.mark.parametrize(
    ("state", "code", "advice"), [("delivering", None, "cannot be cancelled now"), ("pending", "device_left", "invite")]
)
def test_a_timeout_gives_advice_that_works_in_its_state(state: str, code: str | None, advice: str):
    assert advice in str(CommandTimeout(CommandStatus("c1", "d1", state, done=False, value=None, code=code, text=None)))
