//! The subsystems that borrow a `Context` instead of extending `Peer`. New ones go here.

use std::collections::BTreeMap;

use starling_protocol::api::{CoreConfig, Now};
use starling_protocol::value::ValueError;

use crate::completion::Purpose;
use crate::files::Files;
use crate::idempotency::Keys;
use crate::jobs::array_cancel::ArrayCancels;
use crate::jobs::groups::turns::Turns;
use crate::jobs::inquests::Inquests;
use crate::objects::Objects;
use crate::quota::Quota;
use crate::register::Register;
use crate::reservations::{Gatherings, Keeping};

pub(crate) struct Subsystems {
    pub register: Register<Purpose>,
    pub keys: Keys,
    pub quota: Quota,
    pub keeping: Keeping,
    pub gatherings: Gatherings,
    pub files: Files,
    pub objects: Objects,
    pub array_cancels: ArrayCancels,
    pub turns: Turns,
    pub inquests: Inquests,
}

impl Subsystems {
    /// Reads their rows of the meta table. `seed` differs at each start.
    pub fn recover(
        cfg: &CoreConfig,
        meta: &BTreeMap<Vec<u8>, Vec<u8>>,
        now: Now,
        seed: u64,
    ) -> Result<Self, ValueError> {
        Ok(Self {
            register: Register::recover(cfg, meta, now, seed)?,
            keys: Keys::recover(meta, now.mono)?,
            quota: Quota::recover(meta)?,
            keeping: Keeping::recover(meta, now.mono)?,
            gatherings: Gatherings::default(),
            files: Files::recover(meta)?,
            objects: Objects::recover(meta, seed)?,
            array_cancels: ArrayCancels::default(),
            turns: Turns::default(),
            inquests: Inquests::default(),
        })
    }
}
