//! Identifies steps whose cost does not depend on the number of jobs. Any other step may scan all jobs, for seconds.

use starling_base::Instant;
use starling_protocol::ClientRequest;
use starling_protocol::api::Input;
use starling_protocol::message::{KeyWord, Message, RecordKey};

use super::peer::{Peer, Timer};

impl Peer {
    /// These inputs, all taken at `now`, and the timers that are due then, concern single jobs.
    pub fn is_brief(&self, now: Instant, inputs: &[Input]) -> bool {
        let mut due = self.timers.iter().take_while(|(at, _)| *at <= now);
        due.all(|(_, timer)| *timer == Timer::Later) && inputs.iter().all(of_one_job)
    }
}

fn of_one_job(input: &Input) -> bool {
    use ClientRequest::{Get, Publish, Submit, SubmitUnder};
    use KeyWord::{Ask, Prepare, Promise, Told};
    match input {
        Input::Message { message, .. } => match message {
            Message::Register(request) => matches!(request.key, RecordKey::Job(_)),
            Message::Answer(answer) => matches!(answer.key, RecordKey::Job(_)),
            Message::Key(word) => matches!(word, Ask { .. } | Told { .. } | Prepare { .. } | Promise { .. }),
            Message::Look { .. } => true,
            _ => false,
        },
        Input::Client { request, .. } => {
            matches!(request, Submit { .. } | SubmitUnder { .. } | Publish { .. } | Get { .. })
        }
        Input::Flash(_) | Input::Tick => true,
        _ => false,
    }
}
