//! Decides which nodes this peer's pods may go to.

use std::collections::BTreeMap;

use super::gpus::is_gpu;
use super::objects::Node;

/// What may be told about nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// Only nodes with these labels.
    pub selector: BTreeMap<String, String>,
    /// Taints that our pods tolerate: `key`, `key=value`, each with `:effect` or without.
    pub tolerations: Vec<String>,
    /// Models of product labels or resources that do not say enough.
    pub gpu_names: BTreeMap<String, String>,
}

impl Rules {
    /// Whether a node has the labels of the selector.
    pub(super) fn selects(&self, node: &Node) -> bool {
        self.selector.iter().all(|(key, value)| node.metadata.labels.get(key) == Some(value))
    }
}

/// A toleration of ours, as it is written in a pod.
pub fn toleration(text: &str) -> serde_json::Value {
    let (pair, effect) = text.rsplit_once(':').unwrap_or((text, ""));
    let mut made = match pair.split_once('=') {
        Some((key, value)) => serde_json::json!({ "key": key, "operator": "Equal", "value": value }),
        None => serde_json::json!({ "key": pair, "operator": "Exists" }),
    };
    if !effect.is_empty() {
        made["effect"] = effect.into();
    }
    made
}

/// Why no pod of ours may go to a node; none where it may.
pub(super) fn closed(node: &Node, rules: &Rules) -> Option<String> {
    if node.spec.unschedulable {
        return Some("cordoned".into());
    }
    let ready = node.status.conditions.iter().find(|c| c.kind == "Ready");
    match ready {
        Some(c) if c.status == "True" => {}
        Some(c) => return Some(format!("not ready: {}", c.reason)),
        None => return Some("not ready: it has never reported being ready".into()),
    }
    let tolerated = |key: &str, value: &str, effect: &str| {
        is_gpu(key)
            || rules.tolerations.iter().any(|t| {
                let (pair, e) = t.rsplit_once(':').unwrap_or((t, ""));
                (e.is_empty() || e == effect)
                    && pair.split_once('=').map_or(pair == key, |(k, v)| k == key && v == value)
            })
    };
    let hard = node.spec.taints.iter().filter(|t| t.effect != "PreferNoSchedule");
    let taint = hard.filter(|t| !tolerated(&t.key, &t.value, &t.effect)).map(|t| &t.key).next();
    taint.map(|key| format!("taint {key}"))
}
