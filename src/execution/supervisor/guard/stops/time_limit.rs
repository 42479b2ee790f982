//! Takes a longer time limit from the peer while the job runs.

use crate::attempts::time_limit;
use crate::guard::Guard;
use crate::guard::remote::What;

impl Guard {
    /// Moves the limit and its warning, unless the job has been told to end already.
    pub(crate) fn follow_time_limit(&mut self) {
        let is_ending = self.stopping.is_some() || self.notice.warned || self.notice.is_pending();
        if self.spec.max_runtime.is_none() || is_ending {
            return;
        }
        let offered = match &self.asker {
            Some(asker) => asker.time_limit,
            None => time_limit::read(&self.dir),
        };
        if offered > self.spec.max_runtime {
            self.spec.max_runtime = offered;
            self.raised_limit = offered;
            self.update_account();
            if let Some(asker) = &mut self.asker {
                asker.tell(What::Ask);
            }
        }
    }
}
