//! Turns the peer's order for one rank into an attempt of the local backend.

use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::Path;

use starling_base::{ContactId, Epoch, Instant, Span};
use starling_protocol::api::{AttemptKey, NodeShare, StartCommand};
use starling_protocol::data::{EarlierOutputs, Restore};

use crate::files::Remote;
use crate::local::RemoteRank;
use crate::machines::protocol::{Order, RankId, part};

/// The file that tells guards where the peer is.
pub const LINE: &str = "line.json";
/// How long a guard waits for the peer's first answer.
const PATIENCE: Span = Span::secs(120);

/// The local backend's name for a rank. Several ranks of one attempt may share a machine, and each needs its own folders.
pub fn local_key((key, rank): RankId) -> AttemptKey {
    AttemptKey {
        job: key.job,
        epoch: Epoch(key.epoch.0.saturating_mul(1_000_000).saturating_add(rank.into())),
    }
}

fn interface_of(address: IpAddr) -> Option<String> {
    let has_address = |found: &nix::ifaddrs::InterfaceAddress| {
        found.address.is_some_and(|own| {
            own.as_sockaddr_in().is_some_and(|v4| v4.ip() == address)
                || own.as_sockaddr_in6().is_some_and(|v6| v6.ip() == address)
        })
    };
    nix::ifaddrs::getifaddrs().ok()?.find(has_address).map(|found| found.interface_name)
}

impl Order {
    pub fn remote_rank(&self, state: &Path, guard: &str) -> RemoteRank {
        let (key, rank) = self.id;
        let line = Remote {
            part: part(rank, self.work.spec.nodes),
            secret: self.secret.clone(),
            line: state.join(LINE),
            patience: PATIENCE,
            kill_wait: Span::ZERO,
            begin: true,
            last_word: None,
        };
        RemoteRank { key, rank, guard: guard.into(), line }
    }

    /// Whether another program listens where this rank's gang is to meet.
    pub fn is_port_taken(&self) -> bool {
        self.id.1 == 0
            && self.work.spec.nodes > 1
            && TcpListener::bind((Ipv4Addr::UNSPECIFIED, self.work.master.1)).is_err()
    }

    /// `address` is where other machines reach this one.
    pub fn start(&self, address: IpAddr) -> StartCommand {
        let (work, mut spec) = (&self.work, self.work.spec.clone());
        if spec.nodes > 1 {
            let master = [("MASTER_ADDR", work.master.0.clone()), ("MASTER_PORT", work.master.1.to_string())];
            // Gloo would use the address of the host name, which is a loopback address on Debian and Ubuntu.
            for (name, value) in
                master.into_iter().chain(interface_of(address).map(|name| ("GLOO_SOCKET_IFNAME", name)))
            {
                spec.env.entry(name.into()).or_insert(value);
            }
        }
        let earlier = |tree: &_| EarlierOutputs { tree: *tree, from: Vec::new(), predate_code: false };
        let outputs: Option<Vec<_>> =
            work.earlier_outputs.as_ref().map(|trees| trees.iter().map(earlier).collect());
        let job_commits =
            work.transfers.iter().flat_map(|files| &files.checkpoints).any(|plan| plan.job_commits);
        let restore = match work.restore {
            Some((checkpoint, tree)) => Restore::From {
                checkpoint,
                tree,
                from: Vec::new(),
                job_commits,
                outputs: outputs.unwrap_or_default(),
            },
            None => outputs.map_or(Restore::Nothing, Restore::Outputs),
        };
        let share = |rank| NodeShare {
            node: 0,
            gpus: if rank == self.id.1 { self.gpus.clone() } else { Vec::new() },
        };
        StartCommand {
            key: local_key(self.id),
            shares: (0..spec.nodes).map(share).collect(),
            spec,
            // The guard gets its lease from the peer.
            binding: (ContactId([0; 20]), 0),
            renewed_at: Instant(0),
            checkpoint: work.checkpoint.clone(),
            trace: work.trace,
            data: Default::default(),
            code_from: Vec::new(),
            restore,
            secrets: Default::default(),
        }
    }
}
