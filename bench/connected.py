"""Measure what connected devices cost while they wait for commands, and how fast a broadcast reaches them."""

import asyncio
import json
import re
import resource
import time
from typing import Any

from bench import enqueue
from bench.rig import Device, Site, enrolled, publish, site, workspace
from postseal.wire.proofs import sign_request

DEVICES = 2_000
WAIT_S = 30  # The same as in the device client.
LIMIT_S = 300
CLAIM_PATH = "/v1/deliveries/claim"


async def wait_for_command(port: int, device: Device, delay_s: float) -> int:
    """Claim until a command arrives. Returns the number of refused claims."""
    await asyncio.sleep(delay_s)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    refusals = 0
    while True:
        body = json.dumps({"number": time.time_ns() // 1_000, "wait": WAIT_S}).encode()
        fields = sign_request(device.seed, method="POST", path=CLAIM_PATH, body=body)
        fields |= {"Host": "localhost", "Authorization": f"Bearer {device.credential}"}
        fields |= {"Content-Type": "application/json", "Content-Length": str(len(body))}
        lines = [f"POST {CLAIM_PATH} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
        writer.write("\r\n".join(lines).encode() + body)
        pause = asyncio.create_task(asyncio.sleep(1))  # A device claims at most once per second.
        [length] = re.findall(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
        items = json.loads(await reader.readexactly(int(length))).get("items")
        if items:
            writer.close()
            return refusals
        refusals += items is None
        await pause


async def measure(target: Site) -> dict[str, Any]:
    """Connect the devices during one wait, and measure the next one. Then send each device a command."""
    headers = enqueue.set_up(target)
    devices = enrolled(target.access, [f"device-{number}" for number in range(DEVICES)])
    claims = asyncio.gather(
        *(wait_for_command(target.server.port, device, n * WAIT_S / DEVICES) for n, device in enumerate(devices))
    )
    await asyncio.sleep(WAIT_S)
    before = target.cpu_seconds()
    await asyncio.sleep(WAIT_S)
    cores = {part: round((used - before[part]) / WAIT_S, 2) for part, used in target.cpu_seconds().items()}
    began_s = time.perf_counter()
    await asyncio.to_thread(enqueue.broadcast, target, headers, DEVICES)
    refusals = sum(await asyncio.wait_for(claims, LIMIT_S))
    return {"idle_cores": cores, "broadcast_claimed_s": round(time.perf_counter() - began_s), "refusals": refusals}


def main() -> None:
    """Print and publish the measurements."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with workspace() as folder, site(folder, "connected", {}) as target:
        results = asyncio.run(measure(target))
    publish("connected", {"command": "make bench-connected", "devices": DEVICES, **results})


if __name__ == "__main__":
    main()
