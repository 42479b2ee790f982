"""Prints the losses in TensorBoard's event files, as lines of `TAG STEP VALUE`."""

import sys

from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

for path in sys.argv[1:]:
    for event in LegacyEventFileLoader(path).Load():
        for value in event.summary.value:
            if value.tag.endswith("/loss"):
                print(value.tag, event.step, value.simple_value)
