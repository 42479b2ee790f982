//! Judges what the checks' jobs have printed, and presents the results.

use serde::{Deserialize, Serialize};
use serde_json::json;
use starling_base::text::words;
use starling_base::{JobId, PeerName};

use crate::output::hanging;
use crate::{Reply, Style, exit, plain};

/// Comes before each [`RankVerdict`] in a job's log.
pub const MARK: &str = "starling-doctor: ";
const TEXT_BYTES_MAX: usize = 600;
const INTERRUPTED: u8 = 130;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    Home,
    Tmpdir,
    Gpus,
    Cuda,
    Connection,
    Gloo,
    Nccl,
    Checkpoint,
    Move,
}

impl Check {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// What to do about a failure that brings no advice of its own.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Home => "Make that folder writable for the jobs' user, and check that its disk has room.",
            Self::Tmpdir => {
                "Give the jobs a writable TMPDIR of at most 70 bytes. On a bare machine they inherit Starling's."
            }
            Self::Gpus => {
                "Make the vendor's tool, such as nvidia-smi, work there for the jobs' user. Images also need the NVIDIA \
                 Container Toolkit."
            }
            Self::Cuda => {
                "Install a PyTorch that is built for this GPU and driver. After error 802, start nvidia-fabricmanager. After \
                 803, reboot."
            }
            Self::Connection => {
                "Let the nodes resolve each other's names, and reach each other on all TCP ports above 1023. If an agent's \
                 address is wrong, start it with --address."
            }
            Self::Gloo => {
                "Set GLOO_SOCKET_IFNAME to the interface that the nodes share, and allow all TCP ports on it."
            }
            Self::Nccl => {
                "Set NCCL_SOCKET_IFNAME in /etc/nccl.conf to the interface that the nodes share. If NCCL_IB_DISABLE=1 there \
                 helps, repair InfiniBand or raise the limit on locked memory."
            }
            Self::Checkpoint | Self::Move => {
                "Run `starling doctor` at each of these peers, which names closed ports, and `starling storage show` for full \
                 disks."
            }
        }
    }
}

/// The worst comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Passed,
    NotRun,
    Failed,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Verdict {
    pub status: Status,
    /// False if there is nothing to check, such as a move in a mesh of one cluster.
    pub applies: bool,
    pub text: String,
    pub remedy: String,
}

impl Verdict {
    pub fn passed(text: impl Into<String>) -> Self {
        Self { status: Status::Passed, applies: true, text: text.into(), remedy: String::new() }
    }

    pub fn failed(text: impl Into<String>) -> Self {
        Self { status: Status::Failed, ..Self::passed(text) }
    }

    pub fn not_run(text: impl Into<String>) -> Self {
        Self { status: Status::NotRun, ..Self::passed(text) }
    }

    pub fn needless(text: impl Into<String>) -> Self {
        Self { applies: false, ..Self::not_run(text) }
    }

    pub fn advise(self, remedy: &str) -> Self {
        Self { remedy: remedy.into(), ..self }
    }

    pub fn of(mut self, cluster: &PeerName, check: Check) -> CheckResult {
        if self.status == Status::Failed && self.remedy.is_empty() {
            self.remedy = check.remedy().into();
        }
        self.text = words(&self.text, TEXT_BYTES_MAX);
        CheckResult { cluster: cluster.clone(), check, verdict: self }
    }
}

#[derive(Debug, Serialize)]
pub struct CheckResult {
    pub cluster: PeerName,
    pub check: Check,
    #[serde(flatten)]
    pub verdict: Verdict,
}

/// What one rank says of one check.
#[derive(Debug, Serialize, Deserialize)]
pub struct RankVerdict {
    pub check: Check,
    pub rank: u32,
    pub host: String,
    /// The kernel's boot id, which tells machines apart even in containers.
    pub machine: String,
    pub verdict: Verdict,
}

pub fn read(log: &str) -> Vec<RankVerdict> {
    log.lines().filter_map(|line| serde_json::from_str(line.split_once(MARK)?.1).ok()).collect()
}

/// The worst verdict. A check needs one from every rank, unless it has failed.
pub fn judge(said: &[RankVerdict], check: Check, ranks: u32) -> Option<Verdict> {
    let own = || said.iter().filter(|one| one.check == check);
    let RankVerdict { host, verdict, .. } =
        own().max_by_key(|one| (one.verdict.status, one.verdict.applies))?;
    let is_complete = (0..ranks).all(|rank| own().any(|one| one.rank == rank));
    match verdict.status {
        Status::Passed | Status::NotRun if !is_complete => None,
        Status::Passed => Some(verdict.clone()),
        Status::NotRun if own().all(|one| one.verdict.text == verdict.text) => Some(verdict.clone()),
        _ => Some(Verdict { text: format!("on {host}, {}", verdict.text), ..verdict.clone() }),
    }
}

pub fn reply(style: Style, results: &[CheckResult], left: &[JobId], is_interrupted: bool) -> Reply {
    let mut text = String::new();
    for own in results.chunk_by(|a, b| a.cluster == b.cluster) {
        text += &format!("{}\n", style.bold(own[0].cluster.as_str()));
        for (at, CheckResult { check, verdict, .. }) in own.iter().enumerate() {
            let word = match verdict.status {
                Status::Passed => style.dim("ok     "),
                Status::NotRun => style.state_as("suspect", "not run"),
                Status::Failed => style.state_as("lost", "FAILED "),
            };
            text += &hanging(&format!("  {word}  {:<10}  ", check.name()), &plain(&verdict.text));
            if !verdict.remedy.is_empty()
                && own.get(at + 1).is_none_or(|next| next.verdict.remedy != verdict.remedy)
            {
                text += &hanging(&format!("{:>21}  ", "->"), &plain(&verdict.remedy));
            }
        }
    }
    let with = |status| results.iter().filter(move |result| result.verdict.status == status);
    let [passed, failed, not_run] =
        [Status::Passed, Status::Failed, Status::NotRun].map(|status| with(status).count());
    text += &format!("{passed} passed, {failed} failed, {not_run} not run\n");
    if !left.is_empty() {
        let ids = left.iter().map(|id| id.short().to_string()).collect::<Vec<_>>().join(" ");
        text +=
            &format!("Some jobs are left. Run `starling cancel {ids}`, and then `starling job rm {ids}`.\n");
    }
    let code = match failed {
        _ if is_interrupted => INTERRUPTED,
        1.. => exit::REFUSED,
        0 if !left.is_empty() || with(Status::NotRun).any(|result| result.verdict.applies) => exit::PARTIAL,
        0 => exit::OK,
    };
    let document = json!({
        "checks": results, "passed": passed, "failed": failed, "not_run": not_run, "left_behind": left,
        "interrupted": is_interrupted,
    });
    Reply::new(&document, text).with_code(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_passes_only_if_every_rank_says_so() {
        let line = |rank, verdict| {
            let said = RankVerdict {
                check: Check::Nccl,
                rank,
                host: format!("n{rank}"),
                machine: String::new(),
                verdict,
            };
            format!("noise\n[{rank}] {MARK}{}\n", json!(said))
        };
        let with_second = |more: String| {
            judge(&read(&(line(0, Verdict::passed("fine")) + &more)), Check::Nccl, 2)
                .map(|v| (v.status, v.text))
        };
        assert_eq!(with_second(line(0, Verdict::passed("again"))), None);
        assert_eq!(with_second(line(1, Verdict::passed("fine"))), Some((Status::Passed, "fine".into())));
        assert_eq!(
            with_second(line(1, Verdict::needless("none"))),
            Some((Status::NotRun, "on n1, none".into()))
        );
        assert_eq!(with_second(line(1, Verdict::failed("no"))), Some((Status::Failed, "on n1, no".into())));
    }
}
