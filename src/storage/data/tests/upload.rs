//! What a scan for upload takes, skips and refuses.

use std::io::Write;

use super::SkipReason::*;
use super::*;

fn scan_implicitly(folder: &Path, home: Option<&Path>) -> Result<Scan> {
    let options =
        UploadOptions { implicit: true, home: home.map(Path::to_owned), ..UploadOptions::default() };
    scan_upload(folder, &options, |_| {})
}

#[test]
fn ignore_files_apply_without_a_repository() {
    let folder =
        folder_with(&["a.py", "a.log", "keep.log", "data/x", "sub/data/y", "sub/z.tmp", "z.tmp", "big"]);
    write(folder.path(), ".gitignore", "*.log\n/data/\n[\n");
    write(folder.path(), "sub/.gitignore", "*.tmp\r\n");
    write(folder.path(), ".starlingignore", "# comment\nbig\n!keep.log\n.*ignore\n");
    write(folder.path(), "sub/.git/config", "");
    let scan = scan(folder.path());
    assert_eq!(files(&scan), ["a.py", "keep.log", "sub/data/y", "z.tmp"]);
    for item in [("a.log", GitIgnore), ("data", GitIgnore), ("big", StarlingIgnore), ("sub/.git", Git)] {
        assert!(skipped(&scan).contains(&item), "{item:?}");
    }
    write(folder.path(), ".starlingignore", "ok\n[z-a]\n");
    assert_fails(scan_implicitly(folder.path(), None), ErrorKind::Invalid, "line 2");
}

#[test]
fn ignore_files_above_apply_only_inside_a_repository() {
    let folder = folder_with(&["project/a.py", "project/token"]);
    write(folder.path(), ".gitignore", "/project/token\n");
    assert_eq!(files(&scan(&folder.path().join("project"))), ["a.py", "token"]);
    write(folder.path(), ".git/HEAD", "");
    assert_eq!(files(&scan(&folder.path().join("project"))), ["a.py"]);
}

#[test]
fn a_state_folder_is_never_taken() {
    let folder = folder_with(&[
        "a.py",
        "db/store.redb",
        "one/store.redb",
        "one/format",
        "one/sub/x",
        "deep/two/identity/peer.key",
    ]);
    write(folder.path(), ".starlingignore", "!one\n");
    link(folder.path(), "shortcut", "one/sub");
    let scan = scan(folder.path());
    assert_eq!(files(&scan), [".starlingignore", "a.py", "db/store.redb", "shortcut"]);
    assert_eq!(skipped(&scan), [("deep/two", StateFolder), ("one", StateFolder)]);
    for root in ["one", "one/sub", "shortcut", "deep/two/identity"] {
        let scanned = scan_upload(&folder.path().join(root), &UploadOptions::default(), |_| {});
        assert_fails(scanned, ErrorKind::Refused, "state folder");
    }
}

#[test]
fn an_implicit_upload_skips_credentials_and_refuses_a_home() {
    let secrets = [".env", ".env.local", ".ssh/config", "id_ed25519", "sub/prod.env", "tls.KEY", "tls.pem"];
    let folder = folder_with(&[&secrets[..], &[".env.example", "env.py", "id_rsa.pub"]].concat());
    let implicit = scan_implicitly(folder.path(), None).expect("scans");
    assert_eq!(files(&implicit), [".env.example", "env.py", "id_rsa.pub"]);
    assert!(implicit.skipped().iter().all(|item| item.reason == Secret) && implicit.skipped_count() == 7);
    assert_eq!(files(&scan(folder.path())).len(), 10);

    let home = folder.path().join("sub");
    for root in [&home, folder.path(), Path::new("/")] {
        assert_fails(scan_implicitly(root, Some(&home)), ErrorKind::Refused, "home folder");
    }
    scan_implicitly(&home, Some(folder.path())).expect("a project inside the home folder is fine");
}

#[test]
fn sockets_and_fifos_are_reported() {
    let folder = folder_with(&["a.py"]);
    let _socket = std::os::unix::net::UnixListener::bind(folder.path().join("socket")).expect("binds");
    rustix::fs::mkfifoat(rustix::fs::CWD, folder.path().join("fifo\n"), 0o600.into()).expect("makes a FIFO");
    let scan = scan(folder.path());
    assert_eq!(files(&scan), ["a.py"]);
    assert_eq!(skipped(&scan), [("fifo\n", Special), ("socket", Special)]);
    assert_eq!(scan.skipped()[0].to_string(), r#""fifo\n": it is a socket, FIFO or device"#);
}

#[test]
fn a_folder_over_the_limit_fails_unread_and_names_the_largest_entries() {
    let folder = folder_with(&["a.py", "many/1", "many/2", "many/3", "data/raw/small"]);
    let sparse = fs::File::create(folder.path().join("data/raw/huge")).expect("creates");
    sparse.set_len(3 << 30).expect("grows");
    let scan = |limits| {
        let options = UploadOptions { limits, ..UploadOptions::default() };
        scan_upload(folder.path(), &options, |_| panic!("no file should be read"))
    };
    let words = r#"3 GiB, over the limit of 2 GiB. The largest entries are "data/raw" (3 GiB in 2 files), "#;
    assert_fails(scan(Limits::default()), ErrorKind::TooLarge, words);
    let words = r#"6 files, over the limit of 5. The largest entries are "data/raw""#;
    assert_fails(scan(Limits { files: 5, ..Limits::NONE }), ErrorKind::TooLarge, words);
}

#[test]
fn a_file_that_keeps_changing_while_it_is_hashed_is_an_error() {
    let folder = folder_with(&["busy"]);
    let file = fs::OpenOptions::new().append(true).open(folder.path().join("busy")).expect("opens");
    let scanned =
        scan_upload(folder.path(), &UploadOptions::default(), |_| (&file).write_all(b"!").expect("writes"));
    assert_fails(scanned, ErrorKind::Changed, r#""busy" changed"#);
}

#[test]
fn a_missing_folder_is_named() {
    let folder = folder_with(&["file"]);
    for name in ["file", "absent"] {
        assert_fails(scan_implicitly(&folder.path().join(name), None), ErrorKind::NotFound, name);
    }
}

#[test]
fn what_git_tracks_is_taken_from_an_ignored_folder_and_nothing_else() {
    let folder = folder_with(&["lab/data/deep/a.py", "lab/data/b.py", "lab/data/big", "kept.log"]);
    for words in [&["init", "-q"][..], &["add", "-f", "."]] {
        let done = std::process::Command::new("git").args(words).current_dir(folder.path()).status();
        assert!(done.expect("git is installed").success());
    }
    write(folder.path(), "lab/data/deep/untracked", "");
    write(folder.path(), ".gitignore", "data/\n*.log\nHEAD\n");
    write(folder.path(), ".starlingignore", "big\n!.*\n.*ignore\n");
    assert_eq!(files(&scan(folder.path())), ["kept.log", "lab/data/b.py", "lab/data/deep/a.py"]);
    assert_eq!(files(&scan(&folder.path().join("lab"))), ["data/b.py", "data/deep/a.py"]);

    let options =
        UploadOptions { limits: Limits { files: 2, ..Limits::default() }, ..UploadOptions::default() };
    let small = scan_upload(folder.path(), &options, |_| {}).expect("it fits without them");
    assert!(skipped(&small).contains(&("lab/data", GitIgnore)));

    write(folder.path(), ".starlingignore", "!.git\n");
    assert!(files(&scan(folder.path())).contains(&".git/HEAD".to_owned()));
}
