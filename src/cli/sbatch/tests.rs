//! Tests the conversion of sbatch scripts into job documents.

use starling_model::spec_input::parse_spec;

use super::*;

#[test]
fn a_file_becomes_a_job() {
    let text = "#!/bin/bash\n#SBATCH -J \"my train\" -N 2 --ntasks-per-node=4 -c 2\n#SBATCH --gres=gpu:h100:4 --mem=64G\n\
                    #SBATCH --time=1-00:00:00 -p big --constraint=ib\n#SBATCH -o out.%j --export=A=1,B=2\nsrun ./train\n";
    let made = convert(text, Path::new("/home/u")).expect("carried over");
    let spec = parse_spec(made.document.to_string().as_bytes()).expect("a job").spec;
    assert_eq!((spec.name.as_str(), spec.nodes, spec.resources.gpus), ("my-train", 2, 4));
    assert_eq!((spec.resources.cpus.0, spec.resources.memory), (8_000, starling_base::Bytes::gib(64)));
    assert_eq!(spec.max_runtime, Some(starling_base::Span::secs(86_400)));
    assert_eq!(spec.on_lost_contact.grace, None);
    assert_eq!(spec.placement.labels.get("scheduler").map(String::as_str), Some("slurm"));
    assert_eq!((spec.env["A"].as_str(), spec.workdir.as_deref()), ("1", Some("/home/u")));
    let starling_model::spec::Run::Argv(run) = &spec.run else { panic!("{:?}", spec.run) };
    assert_eq!((run[0].as_str(), run[2].as_str()), ("/bin/bash", text), "the script as it is");
    for (line, what) in [(4, "partition"), (4, "constraint"), (5, "output")] {
        let named = made.notes.iter().any(|n| n.starts_with(&format!("line {line}: --{what}")));
        assert!(named, "{what}: {:?}", made.notes);
    }
}

#[test]
fn a_small_one_runs_anywhere() {
    let made = convert("#!/bin/sh\n#SBATCH --gpus=2\n./train\n", Path::new("/w")).expect("carried over");
    let spec = parse_spec(made.document.to_string().as_bytes()).expect("a job").spec;
    assert!(spec.placement.labels.is_empty() && spec.on_lost_contact.grace.is_some());
    assert_eq!(spec.resources.gpus, 2);
}

#[test]
fn arrays_and_dependencies_are_carried_over() {
    let made = |line: &str| {
        let text = format!("#!/bin/sh\n#SBATCH {line}\ntrue\n");
        convert(&text, Path::new("/w")).map(|made| {
            parse_spec(made.document.to_string().as_bytes()).unwrap_or_else(|e| panic!("{line}: {e:?}"))
        })
    };
    for (line, wanted, at_once) in [
        ("--array=1-9:2%3", vec![1, 3, 5, 7, 9], 3),
        ("-a 5", vec![5], 1_000),
        ("--array=0,7%0", vec![0, 7], 1_000),
    ] {
        let array = made(line).expect("carried over").spec.array.expect("an array");
        let indices: Vec<u32> = (0..array.len()).filter_map(|rank| array.index(rank)).collect();
        assert_eq!((indices, array.at_once), (wanted, at_once), "{line}");
    }
    use starling_model::array::On;
    assert_eq!(
        made("-d afterok:abcd:abce_7,afternotok:abcf,afterany:abcg").expect("carried over").after,
        [("abcd", On::Ok), ("abce.7", On::Ok), ("abcf", On::Fail), ("abcg", On::Any)]
            .map(|(id, on)| (id.to_owned(), on))
    );
    for (line, part) in [
        ("--array=9-1", "line 2: --array=9-1"),
        ("--array=0-99999", "an array has 10000 at most"),
        ("-d afterok:7", "a Slurm job number"),
        ("-d singleton", "singleton: only afterok"),
        ("-d afterok:abcd?afterok:abce", "any one of several"),
        ("-d after:abcd+5", "after: only afterok"),
        ("-d afterok", "use the job ids"),
    ] {
        let wrong = made(line).expect_err("refused");
        assert!(wrong.iter().any(|w| w.contains(part)), "{line}: {wrong:?}");
    }
}

#[test]
fn what_would_change_it_is_refused_line_by_line() {
    let text =
        "#!/bin/bash\n#SBATCH --begin=now+1\n#SBATCH -d afterok:7 --time=soon\n#SBATCH -N x -Z\ntrue\n";
    let wrong = convert(text, Path::new("/w")).expect_err("refused");
    for part in
        ["line 2: --begin=now+1", "line 3: --dependency", "line 3: --time=soon", "line 4: --nodes=x", "-Z"]
    {
        assert!(wrong.iter().any(|w| w.contains(part)), "{part}: {wrong:?}");
    }
    assert!(convert("#!/usr/bin/perl\nprint 1\n", Path::new("/w")).is_err());
    assert!(
        convert("#!/bin/sh\n#SBATCH --ex=1\n", Path::new("/w")).expect_err("refused")[0]
            .contains("ambiguous")
    );
    assert!(convert("#!/bin/bash -l\ntrue\n", Path::new("/w")).is_ok());
    assert!(convert("#!/usr/bin/env python3\nprint(1)\n", Path::new("/w")).is_ok());
}

#[test]
fn a_script_learns_where_and_under_which_name_it_was_submitted() {
    for (lines, name) in
        [("#SBATCH -D sub --job 'my run'", "my run"), ("#SBATCH -D sub\n #SBATCH -J no", "train.sh")]
    {
        let text = format!("#!/bin/sh\n{lines}\ntrue\n");
        let made = convert_file(&text, Path::new("/w"), Path::new("jobs/train.sh")).expect("converted");
        let spec = parse_spec(made.document.to_string().as_bytes()).expect("a job").spec;
        assert_eq!((&*spec.env["SLURM_JOB_NAME"], &*spec.env["SLURM_SUBMIT_DIR"]), (name, "/w"));
        assert_eq!(spec.workdir.as_deref(), Some("/w/sub"));
        assert_eq!(made.notes.iter().any(|note| note.contains("indented")), name == "train.sh");
    }
}
