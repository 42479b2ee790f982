"""Files that can be neither compressed nor deduplicated."""

import ssl
import zlib
from pathlib import Path

MEGABYTE = 1_000_000


def write_random(path: Path, megabytes: int) -> int:
    """Returns the checksum. As with most frameworks' saves, the file is not synced."""
    path.unlink(missing_ok=True)
    crc = 0
    with path.open("wb") as file:
        for _ in range(megabytes):
            block = ssl.RAND_bytes(MEGABYTE)
            file.write(block)
            crc = zlib.crc32(block, crc)
    return crc


def checksum(path: Path) -> int:
    crc = 0
    with path.open("rb") as file:
        while block := file.read(MEGABYTE):
            crc = zlib.crc32(block, crc)
    return crc
