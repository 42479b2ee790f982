//! Defines the arguments of the commands that show clusters and events.

use clap::{Args, ValueEnum};
use starling_base::{PeerName, Span};

/// `starling top`.
#[derive(Debug, Clone, Args)]
pub struct TopArgs {
    /// The view to open
    #[arg(long, value_enum, default_value = "clusters")]
    pub view: TopView,
    /// Refresh interval; events trigger an earlier refresh
    #[arg(long, value_name = "TIME", default_value = "2s")]
    pub every: Span,
    /// Print the view once as text, with every row, and exit
    #[arg(long)]
    pub once: bool,
}

/// What `top` shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TopView {
    /// Clusters.
    Clusters,
    /// The newest 500 jobs.
    Jobs,
    /// Links.
    Links,
    /// Inference services.
    Services,
}

/// `starling clusters`.
#[derive(Debug, Clone, Args)]
pub struct ClustersArgs {
    /// Show this cluster in detail
    pub name: Option<PeerName>,
    /// Print the cluster's full status report as JSON
    #[arg(long, requires = "name")]
    pub report: bool,
}

/// `starling view`.
#[derive(Debug, Clone, Args)]
pub struct ViewArgs {
    /// Show a tree (the default)
    #[arg(long)]
    pub tree: bool,
}

/// `starling events`.
#[derive(Debug, Clone, Args)]
pub struct EventsArgs {
    /// Only events of this job (id or name)
    #[arg(long)]
    pub job: Option<String>,
    /// Only events whose kind starts with this prefix, such as `job.`
    #[arg(long)]
    pub kind: Option<String>,
    /// Exit after N events
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// List past events from all reachable peers, and exit
    #[arg(long)]
    pub past: bool,
    /// List the past events of this period, such as 2h
    #[arg(long, value_name = "TIME")]
    pub since: Option<Span>,
    /// List the past events that are older than this, such as 60d
    #[arg(long, value_name = "TIME")]
    pub until: Option<Span>,
    /// List the past events of this tenant's jobs
    #[arg(long, conflicts_with = "count")]
    pub tenant: Option<String>,
}
