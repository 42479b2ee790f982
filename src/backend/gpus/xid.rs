//! Watches NVIDIA GPUs for the Xid errors that mean a hardware fault.
//!
//! An Xid is an event, and not a state, so it is remembered until somebody declares the GPU repaired.

use std::collections::BTreeMap;
use std::sync::Mutex;

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::{Device as Handle, EventSet};

use crate::hold::open;

/// Others, such as 13, 31 and 43, are usually a program's own bugs, and must not take a GPU out.
const HARDWARE: [(u64, &str); 9] = [
    (48, "a double-bit memory error"),
    (62, "its microcontroller halted"),
    (64, "it could not retire bad memory"),
    (74, "an NVLink error"),
    (79, "it fell off the bus"),
    (95, "an uncontained memory error"),
    (119, "its system processor timed out"),
    (120, "its system processor failed"),
    (140, "an unrecovered memory error"),
];
/// The most events that one look takes.
const EVENTS_MAX: usize = 64;

struct Watch {
    /// None if the driver gives no events.
    events: Option<EventSet<'static>>,
    fault: Option<String>,
}

/// By NVML's index.
static WATCHES: Mutex<BTreeMap<u32, Watch>> = Mutex::new(BTreeMap::new());

/// The first hardware Xid of a GPU since this function was first called for it.
pub(super) fn fault(handle: &Handle<'static>, index: u32) -> Option<String> {
    let register = || {
        let events = handle.nvml().create_event_set().ok()?;
        handle.register_events(EventTypes::CRITICAL_XID_ERROR, events).ok()
    };
    let mut watches = open(&WATCHES);
    let watch = watches.entry(index).or_insert_with(|| Watch { events: register(), fault: None });
    let events = watch.events.as_ref()?;
    for event in std::iter::from_fn(|| events.wait(0).ok()).take(EVENTS_MAX) {
        let known = HARDWARE.iter().find(|(xid, _)| event.event_data == Some(XidError::Value(*xid)));
        if let Some((xid, meaning)) = known {
            watch.fault.get_or_insert_with(|| format!("it reported Xid {xid} ({meaning})"));
        }
    }
    watch.fault.clone()
}

/// Forgets the errors so far.
pub fn forget() {
    open(&WATCHES).values_mut().for_each(|watch| watch.fault = None);
}
