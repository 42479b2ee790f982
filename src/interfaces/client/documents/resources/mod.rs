//! The documents about a cluster's nodes and its electricity.

mod energy;
mod nodes;

pub use energy::EnergyDocument;
pub use nodes::{
    CordonBody, MetricHistory, NodeDocument, NodeList, NodeListWithRacks, NodeRemoval, NodeRemovalBody,
    NodeToken, NodeTokenBody, SamplesDocument, SamplesWithNotices, UncordonBody,
};
