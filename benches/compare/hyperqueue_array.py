"""Runs a shell command as the tasks of one HyperQueue job. The file `submitted` gets the time in milliseconds.

Usage: hyperqueue_array.py WORKERS SLOTS_EACH TASKS COMMAND
"""

import sys
import time
from pathlib import Path

from hyperqueue import Job, LocalCluster
from hyperqueue.cluster import WorkerConfig


def array(count: int, command: str) -> Job:
    job = Job()
    for _ in range(count):
        job.program(["/bin/sh", "-c", command])
    return job


workers, slots, tasks = map(int, sys.argv[1:4])
with LocalCluster() as cluster:
    for _ in range(workers):
        cluster.start_worker(WorkerConfig(cores=slots))
    client = cluster.client()
    client.wait_for_jobs([client.submit(array(workers * slots, "sleep 1"))])
    measured = array(tasks, sys.argv[4])
    Path("submitted").write_text(str(time.time() * 1e3))
    client.wait_for_jobs([client.submit(measured)])
