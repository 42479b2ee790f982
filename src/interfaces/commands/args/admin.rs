//! Defines the arguments of the commands that start and administer peers.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use starling_base::{PeerName, Span};

/// `starling incident list`.
#[derive(Debug, Clone, Args)]
pub struct IncidentsArgs {
    /// Incident id, or at least its first 4 characters
    pub id: Option<String>,
    /// Include resolved incidents
    #[arg(long)]
    pub past: bool,
}

/// `starling silence`.
#[derive(Debug, Clone, Args)]
pub struct SilenceArgs {
    /// An incident's id, a kind such as link, or KIND:SUBJECT
    pub what: Option<String>,
    /// How long to mute it, such as 2h (at most 30d)
    #[arg(long = "for", value_name = "TIME", requires = "what")]
    pub span: Option<Span>,
    /// End the silence
    #[arg(long, requires = "what", conflicts_with = "span")]
    pub end: bool,
}

/// `starling mesh support-bundle`.
#[derive(Debug, Clone, Args)]
pub struct BundleArgs {
    /// File to write (default: starling-support-PEER.tar.zst)
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// `starling audit`.
#[derive(Debug, Clone, Args)]
pub struct AuditArgs {
    /// Without an action or a filter, this peer's own log is shown
    #[arg(value_enum)]
    pub word: Option<AuditWord>,
    /// Show the newest N entries
    #[arg(long, default_value_t = 50, value_name = "N")]
    pub limit: usize,
    /// Verify the files in the state folder directly; the peer need not be running
    #[arg(long, requires = "word", conflicts_with = "AuditSearchArgs")]
    pub files: bool,
    /// Any of these flags searches the whole mesh.
    #[command(flatten)]
    pub search: Box<AuditSearchArgs>,
}

/// The flags of `starling audit search`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct AuditSearchArgs {
    /// Only this user's entries
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Only entries about this tenant
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
    /// Only this action, such as job.cancel, or this group of actions, such as job
    #[arg(long, value_name = "NAME")]
    pub action: Option<String>,
    /// Only entries whose object starts with this text, such as a job's id
    #[arg(long, value_name = "TEXT")]
    pub object: Option<String>,
    /// Only entries since this time: an age (2h), a date (2026-06-01) or a full time
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Only entries before this time
    #[arg(long, value_name = "WHEN")]
    pub until: Option<String>,
    /// Continue an earlier search from the cursor that it printed
    #[arg(long, value_name = "CURSOR")]
    pub before: Option<String>,
    /// Show every entry that matches
    #[arg(long, conflicts_with = "limit")]
    pub all: bool,
    /// Write CSV, with the newest entry first
    #[arg(long)]
    pub csv: bool,
}

/// What to do with the audit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum AuditWord {
    /// Check the log's hash chain for altered or missing entries
    Verify,
    /// Search the logs of every peer
    Search,
}

/// `starling token`.
#[derive(Debug, Clone, Subcommand)]
pub enum TokenCommand {
    /// Create a single-use token with which a new peer joins the mesh
    Create {
        /// How long the token is valid (at most 1h)
        #[arg(long, default_value = "15m", value_name = "TIME")]
        ttl: Span,
        /// Withhold the mesh's CA key, so that the new peer cannot admit or remove peers
        #[arg(long)]
        no_admit: bool,
    },
    /// Replace the peer's api.token; the old one stops working at once
    Rotate,
}

/// `starling member`.
#[derive(Debug, Clone, Subcommand)]
pub enum MemberCommand {
    /// List the peers of the mesh, and which of them hold the CA key
    List,
    /// Move everything off a peer, and remove it permanently
    Remove {
        /// Name of the peer
        name: PeerName,
        /// Remove it at once, even if that leaves records without a majority
        #[arg(long)]
        force: bool,
    },
}

/// A cluster, or the one asked.
#[derive(Debug, Clone, Args)]
pub struct ClusterArg {
    /// Name of the cluster (default: that of the peer that you are connected to)
    pub cluster: Option<PeerName>,
}

/// `starling config`.
#[derive(Debug, Clone, Subcommand)]
pub enum ConfigCommand {
    /// Report every error in a configuration file
    Check {
        /// The configuration file
        file: PathBuf,
    },
}

/// `starling completions`.
#[derive(Debug, Clone, Args)]
pub struct CompletionsArgs {
    /// The shell to write the script for
    pub shell: clap_complete::Shell,
}

/// `starling man`.
#[derive(Debug, Clone, Args)]
pub struct ManArgs {
    /// Folder to write into; it is created if necessary
    pub dir: PathBuf,
}
