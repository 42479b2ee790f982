//! The sizes of common cloud instance types, for tasks that name one in place of their resources.

/// What an instance has.
pub(super) struct Instance {
    /// The model and the count.
    pub gpus: Option<(&'static str, u64)>,
    /// Known for the types without GPUs. A task on a GPU type is placed by its GPUs.
    pub cpus: Option<u64>,
}

/// None for a type that is not known.
pub(super) fn find(name: &str) -> Option<Instance> {
    let name = name.to_ascii_lowercase();
    match name.split_once('.') {
        Some((family, size)) => aws(family, size),
        None => google(&name),
    }
}

fn with_gpus(model: &'static str, count: u64) -> Option<Instance> {
    Some(Instance { gpus: Some((model, count)), cpus: None })
}

fn aws(family: &str, size: &str) -> Option<Instance> {
    let cpus = match size {
        "large" => 2,
        "xlarge" => 4,
        _ => 4 * u64::from(size.strip_suffix("xlarge")?.parse::<u8>().ok()?),
    };
    let in_g_family = match cpus {
        48 | 96 => 4,
        192 => 8,
        _ => 1,
    };
    match (family, cpus) {
        ("g4dn", _) => with_gpus("T4", in_g_family),
        ("g5", _) => with_gpus("A10G", in_g_family),
        ("g6", _) => with_gpus("L4", in_g_family),
        ("g6e", _) => with_gpus("L40S", in_g_family),
        ("p3", 8 | 32 | 64) => with_gpus("V100", cpus / 8),
        ("p4d", 96) => with_gpus("A100-40G", 8),
        ("p4de", 96) => with_gpus("A100-80G", 8),
        ("p5", 192) => with_gpus("H100", 8),
        ("p5e" | "p5en", 192) => with_gpus("H200", 8),
        _ => {
            let generation = family.strip_prefix(['c', 'm', 'r', 't'])?;
            generation
                .starts_with(|c: char| c.is_ascii_digit())
                .then_some(Instance { gpus: None, cpus: Some(cpus) })
        }
    }
}

fn google(name: &str) -> Option<Instance> {
    let (kind, size) = name.rsplit_once('-')?;
    let number = u64::from(size.trim_end_matches('g').parse::<u16>().ok()?);
    match kind {
        "a2-highgpu" | "a2-megagpu" => with_gpus("A100-40G", number),
        "a2-ultragpu" => with_gpus("A100-80G", number),
        "a3-highgpu" | "a3-megagpu" => with_gpus("H100", number),
        "a3-ultragpu" => with_gpus("H200", number),
        "g2-standard" => with_gpus("L4", if [24, 48, 96].contains(&number) { number / 12 } else { 1 }),
        _ => {
            let (family, shape) = kind.split_once('-')?;
            let known =
                family.starts_with(['n', 'e', 'c']) && ["standard", "highmem", "highcpu"].contains(&shape);
            known.then_some(Instance { gpus: None, cpus: Some(number) })
        }
    }
}
