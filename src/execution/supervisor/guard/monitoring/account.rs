//! Keeps an attempt's [`Account`], the report of its pauses and early exits, up to date. The guard (the attempt's
//! supervisor) writes it to the attempt's folder, and sends it with its questions to a remote peer.

use crate::attempts::account::Account;
use crate::guard::{Guard, own_log};

impl Guard {
    pub(crate) fn update_account(&mut self) {
        // A launcher only starts the guards of a Slurm gang's nodes, and those report their own pauses.
        if self.spec.is_launcher() {
            return;
        }
        let (paused, resumed) = self.lease_pause.count();
        let account =
            Account { paused, resumed, time_limit: self.raised_limit, ..self.leader.account.clone() };
        if account == self.account.clone().unwrap_or_default() {
            return;
        }
        if let Err(error) = account.write(&self.dir) {
            own_log::note(&format!("the account of attempt {} cannot be written: {error}", self.spec.key));
        }
        if let Some(asker) = &mut self.asker {
            asker.account = Some(account.clone());
        }
        self.account = Some(account);
    }
}
