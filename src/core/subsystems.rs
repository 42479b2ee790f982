//! The subsystems that borrow a `Context` instead of extending `Peer`. New ones go here.

use std::collections::BTreeMap;

use starling_base::Instant;
use starling_protocol::value::ValueError;

use crate::files::Files;
use crate::jobs::array_cancel::ArrayCancels;
use crate::objects::Objects;
use crate::register::deferred_replication::Deferred;
use crate::register::leaving::Leaving;
use crate::register::recovery::Recovery;

pub(crate) struct Subsystems {
    pub deferred: Deferred,
    pub files: Files,
    pub leaving: Leaving,
    pub objects: Objects,
    pub recovery: Recovery,
    pub array_cancels: ArrayCancels,
}

impl Subsystems {
    /// Reads their rows of the meta table. `seed` differs at each start.
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>, now: Instant, seed: u64) -> Result<Self, ValueError> {
        Ok(Self {
            array_cancels: ArrayCancels::default(),
            deferred: Deferred::default(),
            files: Files::recover(meta)?,
            leaving: Leaving::recover(meta, now)?,
            objects: Objects::recover(meta, seed)?,
            recovery: Recovery::default(),
        })
    }
}
