"""Checks PyTorch inside a job of `starling doctor --run`. Its arguments are cuda, gloo or nccl, GPUS and SECONDS."""

import os
import sys
from datetime import timedelta


def check(kind: str, gpus: int, seconds: int) -> str:
    """Return what has worked, or raise."""
    import torch

    name = f"PyTorch {torch.__version__}"
    if kind != "gloo":
        if not (torch.version.cuda or torch.version.hip):
            raise RuntimeError(f"{name} is built for CPUs only")
        # Unlike is_available, this raises the driver's own error.
        torch.cuda.init()
        if torch.cuda.device_count() < gpus:
            raise RuntimeError(f"{name} sees {torch.cuda.device_count()} of the job's {gpus} GPUs")
    if kind == "cuda":
        for index in range(gpus):
            ones = torch.ones(256, 256, device=f"cuda:{index}")
            if not (ones @ ones == 256).all().item():
                raise RuntimeError(f"the job's GPU {index} computed a wrong product")
        return f"{name} multiplied matrices on {gpus} for each rank"
    print("connecting", flush=True)
    rank, ranks = int(os.environ["STARLING_RANK"]), int(os.environ["STARLING_NODES"])
    torch.distributed.init_process_group(kind, rank=rank, world_size=ranks, timeout=timedelta(seconds=seconds))
    values = torch.ones(1 << 20, device="cuda:0" if kind == "nccl" else "cpu")
    torch.distributed.all_reduce(values)
    if not (values == ranks).all().item():
        raise RuntimeError("all_reduce gave a wrong sum")
    torch.distributed.destroy_process_group()
    return f"{name} summed 4 MiB over {ranks} ranks"


try:
    print("result:", check(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
except Exception as error:  # noqa: BLE001 (any error is the result)
    print("result:", *str(error).split() or [repr(error)], flush=True)
    # A broken process group can hang in its destructor.
    os._exit(1)
