//! `volumes`, `shm_size`, `min_driver` and `min_cuda`.

use serde_json::{Value, json};
use starling_base::Bytes;

use crate::drivers::Version;
use crate::input::{Field, Fields, Mistakes, fill, words};
use crate::requirements::{Requirements, VOLUME_NAME, VOLUMES_MAX, is_volume_name};

/// `gpus` says whether any node of the job has a GPU.
pub(super) fn read(fields: &mut Fields, gpus: bool, m: &mut Mistakes) -> Requirements {
    let mut volumes: Vec<String> = Vec::new();
    for item in fields.take("volumes", m).map(|f| f.one_or_many(m, VOLUMES_MAX)).unwrap_or_default() {
        let name = item.read(m, VOLUME_NAME, |name| is_volume_name(name).then(|| name.to_owned()));
        volumes.extend(name.filter(|name| !volumes.contains(name)));
    }
    Requirements {
        volumes,
        shm_size: fields.take("shm_size", m).and_then(|f| shm_size(f, m)),
        min_driver: fields.take("min_driver", m).and_then(|f| minimum(f, gpus, m)),
        min_cuda: fields.take("min_cuda", m).and_then(|f| minimum(f, gpus, m)),
    }
}

fn shm_size(field: Field, m: &mut Mistakes) -> Option<Bytes> {
    let allowed = Bytes::mib(1)..=fill::MEMORY_MAX;
    field.read(m, format_args!("{}, from 1M to {}", words::SIZE, fill::MEMORY_MAX), |text| {
        text.parse::<Bytes>().ok().filter(|size| allowed.contains(size))
    })
}

fn minimum(field: Field, gpus: bool, m: &mut Mistakes) -> Option<Version> {
    if !gpus {
        field.wrong(m, "applies only to a job with GPUs: add resources: {gpus: 1}, or remove this");
        return None;
    }
    fill::version(field, m)
}

pub(super) fn render(needs: &Requirements) -> impl Iterator<Item = (String, Value)> {
    let keys = [
        ("volumes", (!needs.volumes.is_empty()).then(|| json!(needs.volumes))),
        ("shm_size", needs.shm_size.map(|size| json!(words::size_text(size)))),
        ("min_driver", needs.min_driver.as_ref().map(|version| json!(version))),
        ("min_cuda", needs.min_cuda.as_ref().map(|version| json!(version))),
    ];
    keys.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)))
}
