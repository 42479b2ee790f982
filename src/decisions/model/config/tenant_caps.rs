//! The tables `tenant_caps.NAME`: the most GPUs that a tenant may hold at this cluster.

use toml::Value;

use super::keys::TENANT_CAPS;
use super::write::{Setting, some, table};
use crate::input::{Field, Fields, Mistakes, words};
use crate::report::caps::{CAPS_MAX, Cap, TenantCaps};
use crate::resources::gpu;

const GPUS_MAX: u64 = 1_000_000;

pub(super) fn read(top: &mut Fields, m: &mut Mistakes) -> TenantCaps {
    let mut all = TenantCaps::new();
    for (tenant, field) in top.take("tenant_caps", m).and_then(|f| f.pairs(m, CAPS_MAX)).unwrap_or_default() {
        if !words::name(&tenant) {
            field.wrong(m, format!("the tenant's name {}", words::NAME));
        } else if let Some(fields) = Fields::of(field, m) {
            all.insert(tenant, caps(fields, m));
        }
    }
    if all.values().map(Vec::len).sum::<usize>() > CAPS_MAX {
        top.missing(m, "tenant_caps", &format!("must have at most {CAPS_MAX} numbers in all"));
    }
    all
}

fn caps(mut fields: Fields, m: &mut Mistakes) -> Vec<Cap> {
    let total = fields.take("gpus", m).and_then(|f| f.whole(m, 0..=GPUS_MAX));
    let mut caps = Vec::from_iter(total.map(|gpus| Cap { model: None, gpus }));
    let models = fields.take("models", m).and_then(|f| f.pairs(m, CAPS_MAX)).unwrap_or_default();
    if models.is_empty() && !fields.had("gpus") {
        fields.missing(m, "gpus", "is missing: give gpus, models or both");
    }
    for (name, field) in models {
        let cap = model_cap(&name, field, &caps, m);
        caps.extend(cap);
    }
    fields.finish(m, TENANT_CAPS, &[("gpu", "write gpus = 8, or models = { H100 = 8 }")]);
    caps.sort_by(|a, b| a.model.cmp(&b.model));
    caps
}

fn model_cap(name: &str, field: Field, others: &[Cap], m: &mut Mistakes) -> Option<Cap> {
    let model = gpu::canonical(name).ok();
    if model.is_none() {
        field.wrong(m, format!("the key {}", gpu::NAME));
        None
    } else if others.iter().any(|other| other.model == model) {
        field.wrong(m, "names the same model as another key: keep one of them");
        None
    } else {
        Some(Cap { model, gpus: field.whole(m, 0..=GPUS_MAX)? })
    }
}

pub(super) fn write(all: &TenantCaps) -> Option<Value> {
    let of_tenant = |caps: &[Cap]| {
        let total = caps.iter().find(|cap| cap.model.is_none()).map(|cap| cap.gpus);
        let models = table(caps.iter().filter_map(|cap| Some((cap.model.clone()?, cap.gpus.written()))));
        table([("gpus", total.written()), ("models", some(&models))]).written()
    };
    some(&table(all.iter().map(|(tenant, caps)| (tenant.clone(), of_tenant(caps)))))
}

#[cfg(test)]
mod tests {
    use super::super::{Config, ExtraConfig};

    #[test]
    fn caps_read_back_and_bad_ones_are_named() {
        let text = "[tenant_caps.a]\ngpus = 16\nmodels = { h100 = 8, '80G+' = 0 }\n[tenant_caps.b]\ngpus = 1";
        let extra = ExtraConfig::check(text).expect("valid");
        let shown = Vec::from_iter(extra.tenant_caps["a"].iter().map(ToString::to_string));
        assert_eq!(shown, ["16 GPUs", "0 x 80G+", "8 x H100"]);
        assert_eq!(ExtraConfig::check(&extra.to_toml()), Ok(extra));
        let many = String::from_iter((0..63).map(|n| format!("[tenant_caps.t{n}]\ngpus = 1\n")));
        for (good, bad, key) in [
            ("gpus = 16", "gpus = -1", "a.gpus"),
            ("gpus = 16", "gpus = 1.5", "a.gpus"),
            ("'80G+'", "H100", "a.models"),
            ("'80G+'", "''", "a.models"),
            ("b]\ngpus = 1", "b]", "b.gpus"),
            ("caps.b", "caps.'b/c'", "b/c"),
            ("[tenant_caps.b]\ngpus = 1", many.as_str(), "tenant_caps"),
        ] {
            let mistakes = Config::check(&text.replace(good, bad)).expect_err(bad);
            assert!(mistakes.iter().any(|mistake| mistake.key.contains(key)), "{bad}: {mistakes:?}");
        }
    }
}
