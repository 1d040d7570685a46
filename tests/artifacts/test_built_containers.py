"""The image, the Compose file and the Helm chart, in a network namespace of their own."""

import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from built import CHECK_PYTHON, DIST, VERSION, read_steps, run, running, succeeds, wait_for

IMAGE, CHART = DIST / f"postseal-{VERSION}-image.tar", DIST / f"postseal-{VERSION}.tgz"
STEPS = read_steps("containers.md")
INSIDE = "./inside"  # Runs a command in the namespaces. The `folder` fixture writes it.
PODMAN = (INSIDE, "podman")
DOCKER = 'docker() { if [ $1 = compose ]; then shift; docker-compose "$@"; else podman "$@"; fi; }\n'
CONTAINERS_CONF = """
containers = {{cgroups = "disabled", default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]}}
engine = {{runtime = "crun", cgroup_manager = "cgroupfs", events_logger = "file", tmp_dir = "{0}/tmp"}}
network = {{network_backend = "netavark", network_config_dir = "{0}/networks"}}
"""
STORAGE_CONF = 'storage = {{driver = "overlay", graphroot = "{0}/storage", runroot = "{0}/run"}}'


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    """A working directory with the artifacts, and a Podman that keeps its state there."""
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        folder = Path(name)
        patch.chdir(folder)
        for variable, text in (("CONTAINERS_CONF", CONTAINERS_CONF), ("CONTAINERS_STORAGE_CONF", STORAGE_CONF)):
            (folder / variable).write_text(text.format(folder))
            patch.setenv(variable, str(folder / variable))
        patch.setenv("DOCKER_HOST", f"unix://{folder}/podman.sock")
        patch.setenv("KUBECONFIG", f"{folder}/kubeconfig")
        patch.setenv("REPOSITORY", "localhost/postseal")
        for file in (IMAGE, CHART, DIST / "compose.yaml"):
            (folder / file.name).symlink_to(file)
        # crun refuses a host that mounts both cgroup versions, so the private mount namespace shows only one.
        prepare = "umount --quiet /sys/fs/cgroup/unified; ip link set lo up; touch ready; exec sleep infinity"
        with running("unshare", "--net", "--mount", "sh", "-c", prepare) as holder:
            Path(INSIDE).write_text(f'#!/bin/sh\nexec nsenter -t {holder.pid} --net --mount env -C {folder} "$@"')
            Path(INSIDE).chmod(0o700)
            wait_for(Path("ready").exists)
            run(*PODMAN, "load", "--input", IMAGE)
            yield folder
            run(*PODMAN, "rm", "--all", "--force")


@pytest.fixture(scope="module")
def kubernetes(folder: Path) -> Iterator[None]:
    """An API server without nodes, which warns about pods that are not `restricted`."""
    run("openssl", "genrsa", "-out", "accounts.key")
    (folder / "tokens").write_text("token,admin,1,system:masters\n")
    for setting in (
        "set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify",
        "set-credentials test --token=token",
        "set-context test --cluster=test --user=test",
        "use-context test",
    ):
        run("kubectl", "config", *setting.split())
    api_server = """kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=. --token-auth-file=tokens
        --advertise-address=192.0.2.1 --service-account-issuer=test --service-account-key-file=accounts.key
        --service-account-signing-key-file=accounts.key"""
    label = "kubectl label namespace default pod-security.kubernetes.io/warn=restricted"
    with running(INSIDE, "etcd"), running(INSIDE, *api_server.split()):
        wait_for(lambda: succeeds(INSIDE, "kubectl", "get", "--raw", "/readyz"))
        wait_for(lambda: succeeds(INSIDE, *label.split()))
        yield


def wait_until_ready(port: int = 8080) -> None:
    wait_for(lambda: succeeds(INSIDE, "curl", "--fail", f"http://127.0.0.1:{port}/readyz"))


def test_images_python_has_time_zones_and_the_systems_authorities(folder: Path):
    python = "--entrypoint=/usr/local/lib/postseal/bin/python"
    run(*PODMAN, "run", "--rm", "--network=none", python, f"localhost/postseal:{VERSION}", "-c", CHECK_PYTHON)


def test_compose_keeps_its_data_after_a_kill_and_restores_a_backup(folder: Path):
    compose = (INSIDE, "docker-compose")
    with running(*PODMAN, "system", "service", "--time=0", os.environ["DOCKER_HOST"]):
        wait_for((folder / "podman.sock").exists)
        run(INSIDE, "sh", "-ec", DOCKER + STEPS["compose"], input="")
        assert any((folder / "first-backup").iterdir())
        run(*compose, "kill")
        run(*compose, "up", "--detach", "--force-recreate")
        wait_until_ready()
        container = run(*compose, "ps", "--quiet").strip()
        run(*PODMAN, "healthcheck", "run", container)
        [_, *check] = json.loads(run(*PODMAN, "inspect", "--format={{json .Config.Healthcheck.Test}}", container))
        run(*PODMAN, "exec", "--env=HTTP_PROXY=http://127.0.0.1:1", container, *check)
        assert "acme" in run(*PODMAN, "exec", container, "postseal", "tenant", "list")
        run(*compose, "stop")
        assert run(*PODMAN, "wait", container).strip() == "0"

        command = (*compose, "run", "--rm", "-T", "postseal")
        run(*command, "tenant", "create", "later", input="")
        run(*command, "key", "create", "acme", input="")
        shell = (*compose, "run", "--rm", "-T", "--entrypoint=sh", "postseal", "-ec")
        list_keys = "cd /data/postseal; find deployment.key signing -type f -exec sha256sum {} +"
        keys = set(run(*shell, list_keys, input="").splitlines())
        run(INSIDE, "sh", "-ec", DOCKER + STEPS["restore"], input="")
        assert set(run(*shell, list_keys, input="").splitlines()) == keys
        tenants = run(*command, "tenant", "list", input="")
        assert ("acme" in tenants, "later" in tenants) == (True, False)
        run(*compose, "up", "--detach")
        wait_until_ready()

        (folder / "postseal").mkdir()
        for name in ("deployment.key", "signing"):
            run(*compose, "cp", f"postseal:/data/postseal/{name}", "postseal")
        run(*compose, "down", "--volumes")
        run(INSIDE, "sh", "-ec", DOCKER + STEPS["copy-in"] + STEPS["restore"], input="")
        assert set(run(*shell, list_keys, input="").splitlines()) == keys
        assert "acme" in run(*command, "tenant", "list", input="")
        run(*compose, "down")


def read_pod(release: str) -> dict[str, Any]:
    """Validate a release's manifests strictly, and return its pod as the API server stored it."""
    manifests = run(INSIDE, "helm", "get", "manifest", release)
    renamed = manifests.replace(f"\n  name: {release}\n", "\n  name: copy\n")
    strictly = ("--dry-run=server", "--validate=strict", "--warnings-as-errors")
    run(INSIDE, "kubectl", "create", *strictly, "--filename=-", input=renamed)
    return json.loads(run(INSIDE, "kubectl", "get", "deployment", release, "-o=json"))["spec"]["template"]["spec"]


def start_pod(pod: dict[str, Any], volumes: Path, *options: str, secret: str = "") -> str:
    """Run a pod's containers in order, on volumes with a kubelet's permissions. Return the last container's id."""
    for volume in pod["volumes"]:
        run("install", "-d", "-m", "2770", "-g", str(pod["securityContext"]["fsGroup"]), volumes / volume["name"])
    for container in pod.get("initContainers", []) + pod["containers"]:
        output = run(
            *(*PODMAN, "run", "--network=host", "--read-only", "--read-only-tmpfs=false", "--cap-drop=all", *options),
            *(f"--volume={volumes / mount['name']}:{mount['mountPath']}" for mount in container["volumeMounts"]),
            *(f"--env={variable['name']}={variable.get('value', secret)}" for variable in container.get("env", [])),
            "--detach" if container in pod["containers"] else "--rm",
            container["image"],
            *container["args"],
        )
    return output.strip()


def test_chart_serves_from_an_embedded_and_from_an_external_database(folder: Path, kubernetes: None):
    """The first release's PostgreSQL is the external database of the second."""
    run(INSIDE, "sh", "-ec", STEPS["helm"])
    first = start_pod(read_pod("postseal"), folder / "first")
    wait_until_ready()

    home = folder / "first/data/postseal"
    password = (home / "pgpass").read_text().strip().rpartition(":")[2]
    url = "postgresql://postgres@/second?host=/mnt"
    with psycopg.connect(host=str(home / "run"), user="postgres", password=password, autocommit=True) as database:
        database.execute("CREATE DATABASE second")
    settings = {"trusted_proxies": ["10.0.0.0/8", "::1/128"], "max_pending": 10_000_000, "sweep": False}
    values = {
        "image": {"repository": "localhost/postseal"},
        "database": {"url": url, "ownerSecret": "owner"},
        "replicas": 2,
        "persistence": {"accessMode": "ReadWriteMany", "storageClass": "shared"},
        "settings": settings | {"role_prefix": "second", "port": 8090},
    }
    run(INSIDE, "helm", "install", "second", CHART, "--values=-", input=json.dumps(values))
    pod = read_pod("second")
    second = start_pod(pod, folder / "second", f"--volume={home}/run:/mnt", secret=f"{url}&password={password}")
    wait_until_ready(8090)
    run(*PODMAN, "exec", second, "sh", "-c", "postseal tenant create acme && postseal key create acme")
    run(*PODMAN, "rm", "--force", second, first)


def test_chart_passes_the_linter():
    run("helm", "lint", "--strict", CHART, "--set=image.repository=postseal")


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ("image.repository=", "Set image.repository"),
        ("replicas=2,persistence.accessMode=ReadWriteMany", "Replicas must share"),
        ("replicas=2,database.url=x,database.ownerSecret=x", "Replicas must share"),
        ("database.ownerSecret=x", "Set both"),
        ("databse.url=x", "(?s)schema.*databse"),
        ("persistence.existingclaim=x", "(?s)schema.*existingclaim"),
        ("image.tag=20270102", "(?s)schema.*string"),
    ],
)
def test_chart_refuses_unsafe_values(values: str, error: str):
    with pytest.raises(AssertionError, match=error):
        run("helm", "template", CHART, "--set=image.repository=postseal", f"--set={values}")


def test_chart_probes_the_configured_port():
    assert "containerPort: 9000}" in run("helm", "template", CHART, "--set=image.repository=x,settings.port=9000")
