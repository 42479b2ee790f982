"""Lets real Slurm clients submit, follow, collect and cancel jobs over a mesh of three clusters, through the shims.

Usage: slurm_clients.py STARLING_BINARY CLIENT..., where each client is submitit, dask, parsl or snakemake.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

CLUSTERS = ("berlin", "oslo", "paris")
PATIENCE_SECONDS = 300

SNAKEFILE = """
localrules: gather

rule gather:
    input: expand("{cluster}.txt", cluster=%r)
    output: "all.txt"
    shell: "cat {input} > {output}"

rule visit:
    output: "{cluster}.txt"
    resources: slurm_partition=lambda wildcards: wildcards.cluster, slurm_account="lab", mem_mb=100, runtime=10
    shell: "printenv STARLING_CLUSTER > {output}"

rule fail:
    output: "failed"
    shell: "exit 3"

rule hang:
    output: "hung"
    shell: "touch hanging; sleep 600"
"""


def starling(*arguments: str) -> Any:
    return json.loads(subprocess.check_output([os.environ["STARLING"], "--json", *arguments], timeout=60))


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.2)


def has_unfinished_jobs() -> bool:
    return any(not job["done"] for job in starling("jobs")["jobs"])


@contextmanager
def peer(name: str, *flags: str) -> Iterator[None]:
    # Declared nodes, so that the jobs fit on a small machine.
    node = f'[[nodes]]\nname = "node"\ncpus = {8 + CLUSTERS.index(name)}\nmemory = "16G"\n'
    Path(f"{name}.toml").write_text(f'[api]\nlisten = "off"\n{node}')
    command = [os.environ["STARLING"], "up", "--name", name, "--state", name, "--config", f"{name}.toml", *flags]
    log = Path(f"{name}.log")
    with log.open("w") as file:
        process = subprocess.Popen([*command, "--listen", "127.0.0.1:0"], stdout=file, stderr=file)
    try:
        until(f"{name} is up", lambda: "is up" in log.read_text() or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        yield
    finally:
        process.terminate()
        process.wait()


@contextmanager
def mesh() -> Iterator[None]:
    os.environ["STARLING_STATE"] = str(Path(CLUSTERS[0]).resolve())
    with ExitStack() as peers:
        peers.enter_context(peer(CLUSTERS[0]))
        address = starling("peer")["listen"]
        for name in CLUSTERS[1:]:
            peers.enter_context(peer(name, "--join", f"{starling('token', 'create')['token']}@{address}"))
        until("all have reported", lambda: sum(bool(c["nodes"]) for c in starling("clusters")["clusters"]) == 3)
        try:
            yield
        finally:
            # A job outlives its peer.
            starling("cancel", "--state", "pending,placed,running")
            until("all jobs have ended", lambda: not has_unfinished_jobs())


def check_submitit() -> None:
    import submitit

    def executor(**parameters: Any) -> submitit.AutoExecutor:
        made = submitit.AutoExecutor(folder="submitit/%j")
        assert made.cluster == "slurm", made.cluster
        made.update_parameters(timeout_min=10, mem_gb=1, **parameters)
        return made

    def rank() -> tuple[str, int]:
        environment = submitit.JobEnvironment()
        print("hello from", environment.global_rank)
        return environment.job_id, environment.global_rank

    def hang() -> None:
        Path("submitit-hangs").touch()
        time.sleep(600)

    visits = [executor(slurm_partition=name).submit(os.getenv, "STARLING_CLUSTER") for name in CLUSTERS]
    squares = executor(slurm_array_parallelism=2).map_array(pow, [2, 3, 4], [2, 2, 2])
    tasks = executor(tasks_per_node=2).submit(rank)
    failing = executor().submit(int, "not a number")
    hanging = executor().submit(hang)

    def reaches(job: submitit.Job[Any], state: str) -> None:
        until(f"job {job.job_id} is {state}", lambda: job.watcher.get_state(job.job_id, mode="force") == state)

    for job in [*visits, *squares, tasks]:
        reaches(job, "COMPLETED")
    assert tuple(job.result() for job in visits) == CLUSTERS
    assert [job.result() for job in squares] == [4, 9, 16]
    assert tasks.results() == [(tasks.job_id, 0), (tasks.job_id, 1)]
    assert "hello from 1" in tasks.task(1).stdout()
    reaches(failing, "FAILED")
    assert "not a number" in str(failing.exception())

    until("the job runs", Path("submitit-hangs").exists)
    reaches(hanging, "RUNNING")
    hanging.cancel()
    reaches(hanging, "CANCELLED")
    for name in CLUSTERS:
        assert starling("--state", name, "job", hanging.job_id)["state"] == "cancelled"


def check_dask() -> None:
    from dask_jobqueue import SLURMCluster
    from distributed import Client

    cluster = SLURMCluster(
        cores=1,
        memory="1GB",
        nanny=False,
        log_directory="dask",
        scheduler_options={"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"},
        worker_extra_args=["--host", "127.0.0.1", "--no-dashboard"],
    )
    with cluster, Client(cluster) as client:
        cluster.scale(jobs=2)
        client.wait_for_workers(2, timeout=PATIENCE_SECONDS)
        numbers = sorted(job.job_id for job in cluster.workers.values())
        assert sorted(client.run(os.getenv, "SLURM_JOB_ID").values()) == numbers
        assert client.submit(sum, client.map(abs, range(-9, 0))).result() == 45
    for number in numbers:
        assert starling("job", number)["cancelled_by"], f"dask did not cancel {number}"
        assert "Start worker at" in Path(f"dask/dask-worker-{number}.err").read_text()
    until("the workers have ended", lambda: not has_unfinished_jobs())


def check_parsl() -> None:
    import parsl
    from parsl.jobs.states import JobState
    from parsl.launchers import SrunLauncher
    from parsl.providers import SlurmProvider

    def executor(label: str, **settings: Any) -> parsl.HighThroughputExecutor:
        provider = SlurmProvider(init_blocks=1, cmd_timeout=PATIENCE_SECONDS, **settings)
        return parsl.HighThroughputExecutor(label=label, address="127.0.0.1", max_workers_per_node=1, provider=provider)

    def job_number() -> str:
        import os

        return os.environ["SLURM_JOB_ID"]

    def check(pool: parsl.HighThroughputExecutor) -> str:
        number: str = parsl.python_app(job_number, executors=[pool.label])().result(PATIENCE_SECONDS)
        until(f"Parsl sees {number} run", lambda: pool.provider.status([number])[0].state == JobState.RUNNING)
        return number

    # By default, a block takes a whole node, so each needs a cluster of its own.
    pools = [executor("plain", partition="oslo"), executor("steps", partition="paris", launcher=SrunLauncher())]
    with parsl.load(parsl.Config(executors=pools, strategy="none", strategy_period=0.5, usage_tracking=0)):
        numbers = [check(pool) for pool in pools]
        assert [starling("job", number)["cluster"] for number in numbers] == ["oslo", "paris"]
    for number in numbers:
        assert starling("job", number)["cancelled_by"], f"Parsl did not cancel {number}"
    until("the workers have ended", lambda: not has_unfinished_jobs())


def check_snakemake() -> None:
    Path("Snakefile").write_text(SNAKEFILE % (CLUSTERS,))
    command = [sys.executable, "-m", "snakemake", "--executor", "slurm", "--jobs", "3"]
    command += ["--slurm-init-seconds-before-status-checks", "2", "--seconds-between-status-checks", "2"]
    subprocess.run([*command, "--slurm-status-command", "sacct"], check=True, timeout=PATIENCE_SECONDS)
    assert tuple(Path("all.txt").read_text().split()) == CLUSTERS

    fail = [*command, "--slurm-status-command", "squeue", "--", "fail"]
    failed = subprocess.run(fail, check=False, capture_output=True, text=True, timeout=PATIENCE_SECONDS)
    assert failed.returncode != 0 and "SLURM status is: 'FAILED'" in failed.stderr, failed.stderr

    with subprocess.Popen([*command, "--", "hang"]) as interrupted:
        try:
            until("the rule runs", Path("hanging").exists)
        finally:
            interrupted.send_signal(signal.SIGINT)
    until("the job has ended", lambda: not has_unfinished_jobs())
    assert starling("jobs")["jobs"][0]["state"] == "cancelled"


def main(binary: str, *clients: str) -> None:
    checks = {"submitit": check_submitit, "dask": check_dask, "parsl": check_parsl, "snakemake": check_snakemake}
    # A background stage inherits an ignored SIGINT, and Snakemake would inherit that in turn.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(STARLING=binary, PATH=f"{folder}/shims:{os.environ['PATH']}", no_proxy="*")
        starling("slurm", "shims", "shims")
        with mesh():
            for client in clients:
                begun = time.monotonic()
                checks[client]()
                print(f"{client} works ({time.monotonic() - begun:.0f} s).", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
