//! Reads the key `mounts`, which makes uploads and datasets appear at paths of the job's choice.

use super::data::DataEntries;
use super::keys::MOUNTS;
use crate::input::{Field, Fields, Mistakes, words};
use crate::spec::files::output_path;
use crate::spec::mounts::{Base, MOUNTS_MAX, Mount, destination};
use crate::spec::{Run, sbatch};

/// What else the job has, as far as it matters to mounts.
pub(super) struct MountContext<'a> {
    pub run: Option<&'a Run>,
    pub has_code: bool,
    /// The job names a folder at the cluster to run in.
    pub has_workdir: bool,
    pub has_groups: bool,
}

/// Reads the list, and adds the datasets that it names to `data`.
pub(super) fn read(
    field: Field,
    job: &MountContext<'_>,
    data: &mut DataEntries,
    m: &mut Mistakes,
) -> Vec<Mount> {
    if matches!(&field.node.value, crate::input::Value::List(items) if items.is_empty()) {
        return Vec::new();
    }
    if job.has_workdir {
        field.wrong(m, "need a working folder of the attempt's own: make workdir relative, or remove it");
    } else if job.has_groups {
        field.wrong(m, "are not supported in a job with groups: read the datasets from STARLING_DATA");
    } else if job.run.is_some_and(|run| *run == Run::Image || sbatch::batch_script(run).is_some()) {
        field.wrong(m, "need a `run` that is not an sbatch script");
    }
    let mut mounts: Vec<Mount> = Vec::new();
    for item in field.items(m, MOUNTS_MAX).unwrap_or_default() {
        let whole = Field { path: item.path.clone(), node: item.node.clone() };
        let Some(mount) = read_mount(item, m) else { continue };
        let conflict = || mounts.iter().find_map(|other| mount.conflict(other));
        if let Some(want) = mistake(&mount, job, data).map(str::to_owned).or_else(conflict) {
            whole.wrong(m, want);
        }
        let new = mount.data.clone().filter(|entry| !data.entries.contains(entry));
        data.entries.extend(new);
        mounts.push(mount);
    }
    mounts
}

/// Reads the key `keep_home`. Mounts below `~` need a home that is the attempt's own.
pub(super) fn keeps_home(field: Field, mounts: &[Mount], m: &mut Mistakes) -> bool {
    let keeps = field.clone().flag(m) == Some(true);
    if keeps && mounts.iter().any(|mount| mount.destination().0 == Base::Home) {
        field.wrong(m, "must be false for a job with a mount below ~");
    }
    keeps
}

fn read_mount(item: Field, m: &mut Mistakes) -> Option<Mount> {
    let mut fields = Fields::of(item, m)?;
    if !fields.has("at") {
        fields.missing(m, "at", "is missing: the path at which the job finds the files");
    }
    let at = fields.take("at", m).and_then(|field| checked(field, destination, m));
    let path = |text: &str| words::printable(text).then(|| text.to_owned());
    let upload =
        fields.take("upload", m).and_then(|f| f.read(m, "must be the path of a file or folder", path));
    let data = fields.take("data", m).and_then(|field| super::data::entry(field, m));
    let file = fields.take("file", m).and_then(|f| f.read(m, "must be the name of a file", path));
    let folder = fields.take("folder", m).and_then(|field| checked(field, output_path, m));
    let copy = fields.take("copy", m).and_then(|field| field.flag(m)).unwrap_or(false);
    fields.finish(m, MOUNTS, &[("path", "write at"), ("source", "write upload or data")]);
    Some(Mount { at: at?, upload, data, file, folder, copy })
}

fn checked(
    field: Field,
    check: fn(&str) -> Result<String, &'static str>,
    m: &mut Mistakes,
) -> Option<String> {
    let shown = Field { path: field.path.clone(), node: field.node.clone() };
    check(&field.spelled(m, "must be a path")?).map_err(|want| shown.wrong(m, want)).ok()
}

fn mistake(mount: &Mount, job: &MountContext<'_>, data: &DataEntries) -> Option<&'static str> {
    let (base, below) = mount.destination();
    let is_staged = |entry: &String| data.stage.contains_key(entry);
    Some(if mount.upload.is_some() && (mount.data.is_some() || mount.folder.is_some()) {
        "has two sources: keep upload, or data and folder"
    } else if mount.upload.is_some() && !job.has_code {
        "names files to upload, so send the job file with `starling submit`"
    } else if (mount.copy || mount.file.is_some()) && (mount.data.is_none() || mount.folder.is_some()) {
        "can have copy or file only with data and without folder"
    } else if mount.data.as_ref().is_some_and(is_staged) {
        "needs the whole dataset at the start: remove the dataset's stage"
    } else if mount.is_link() && base != Base::Root && below.is_empty() {
        "would replace the home or working folder: choose a path inside it"
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use crate::spec_input::{parse_before_upload, parse_spec, render_spec};

    #[test]
    fn mounts_are_stored_and_written_back() {
        let text = "run: x\nmounts:\n- {at: /a//b/, data: set@2, file: f, copy: true}\n- {at: ~/c, upload: ./c}\n\
                    - {at: /out, folder: ./out/}\n- {at: ./d}";
        let spec = parse_before_upload(text.as_bytes()).expect("a job").spec;
        let stored = r#"{"mounts":[{"at":"/a/b","data":"set@2","file":"f","copy":true},{"at":"~/c","upload":"./c"},{"at":"/out","folder":"out"},{"at":"d"}]}"#;
        assert_eq!(serde_json::to_string(&spec.requirements).expect("JSON"), stored);
        assert_eq!(spec.data, ["set@2"]);
        assert_eq!(parse_spec(render_spec(&spec).as_bytes()).expect("the same job").spec, spec);
    }

    #[test]
    fn a_mount_that_could_reach_shared_files_is_refused() {
        for (text, expected) in [
            ("mounts: [{at: ../x}]", "must not contain .."),
            ("mounts: [{at: /proc/1/root/x}]", "/proc"),
            ("mounts: [{at: /}]", "must not be /"),
            ("mounts: [{at: ~ada/x}]", "other users"),
            ("mounts: [{at: /x, folder: /etc}]", "relative"),
            ("mounts: [{at: /x, data: a}, {at: /x/y}]", "overlaps the mount at /x"),
            ("mounts: [{at: '~', data: a}]", "would replace"),
            ("mounts: [{at: '~/x', data: a}]\nkeep_home: true", "a mount below ~"),
            ("mounts: [{at: x}]\nworkdir: /home/ada", "attempt's own"),
            ("mounts: [{at: /x, upload: y}]", "starling submit"),
            ("mounts: [{at: /x, data: a}]\ndata: {uri: a, stage: stream}", "whole dataset"),
        ] {
            let error = parse_spec(format!("run: x\n{text}").as_bytes()).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
