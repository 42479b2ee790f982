//! Folders that enter a store without a copy, by registration or by rename, and trees written from streams.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

use futures::stream;

use super::transfer::remote;
use super::*;

#[test]
fn a_whole_folder_has_the_same_id_as_its_upload_but_ignores_nothing() {
    let folder = awkward_folder();
    assert_eq!(scan_all(folder.path()).id(), scan(folder.path()).id());
    let folder = folder_with(&[".git/HEAD", "data.bin"]);
    write(folder.path(), ".gitignore", "*.bin");
    assert_eq!(files(&scan_all(folder.path())), [".git/HEAD", ".gitignore", "data.bin"]);
    assert_fails(
        scan_folder(folder.path(), Limits { bytes: 99, files: 2 }, |_| {}),
        ErrorKind::TooLarge,
        "3 files",
    );
}

#[tokio::test]
async fn a_tree_in_place_is_served_after_a_restart_and_its_files_are_left_alone() {
    let (folder, other, target) = (awkward_folder(), Disk::new(), temporary());
    let (scan, before) = (scan_all(folder.path()), snapshot(folder.path()));
    let status = || {
        folder.path().join("twin").metadata().map(|m| (m.nlink(), m.mode(), m.ctime_nsec())).expect("exists")
    };
    let untouched = status();
    let disk = Disk::with(StoreConfig { cache_time: Duration::from_secs(3600), ..Disk::EAGER });
    disk.store.register(&scan).await.expect("registers");
    disk.store.set_pinned(BTreeSet::new());
    assert_eq!(disk.store.collect().expect("collects").trees, 0, "it takes no room in the cache");
    assert!(!disk.stored(&scan).join("files").exists());
    let source = format!(" {}", folder.path().canonicalize().expect("exists").display());
    let written = fs::read_to_string(disk.stored(&scan).join("source")).expect("reads");
    assert_eq!(
        written.trim_start_matches(char::is_numeric),
        source,
        "the format is a time, a space and the path"
    );

    let disk = disk.restarted();
    assert!(disk.store.list()[0].in_place);
    remote(&disk).fetch(scan.id(), &other.store, Limits::NONE, |_| {}).await.expect("fetches");
    other.assert_has(&scan, folder.path()).await;
    let hold = disk.store.mirror(scan.id(), &target.path().join("copy"), |_| {}).await.expect("copies");
    assert_eq!(hold.view().await.expect("opens").path(), folder.path().canonicalize().expect("exists"));
    disk.add(folder_with(&["train.py"]).path()).await;
    drop(hold);
    let disk = disk.restarted();
    disk.store.set_pinned(BTreeSet::new());
    assert_eq!(disk.store.collect().expect("collects").trees, 2);
    assert_eq!((snapshot(folder.path()), status()), (before, untouched));
}

#[tokio::test]
async fn a_source_that_changes_or_vanishes_is_named_and_recovers_when_it_is_restored() {
    let (outer, disk) = (folder_with(&["set/a", "set/b"]), Disk::new());
    let (folder, away) = (outer.path().join("set"), outer.path().join("away"));
    let scan = scan_all(&folder);
    let hold = disk.store.register(&scan).await.expect("registers");
    write(&folder, "new", "");
    assert_fails(hold.view().await, ErrorKind::Changed, "set/new\" has changed");
    fs::remove_file(folder.join("new")).expect("removes");

    let flip = || flip_byte(&folder.join("b"), 0);
    let (unmount, mount) =
        (|| fs::rename(&folder, &away).expect("moves"), || fs::rename(&away, &folder).expect("moves"));
    for (spoil, restore) in [(&flip as &dyn Fn(), &flip as &dyn Fn()), (&unmount, &mount)] {
        spoil();
        assert_fails(hold.view().await, ErrorKind::Changed, "registered in place");
        let downloaded = remote(&disk).download(scan.id(), temporary().path(), |_| {}).await;
        assert_fails(downloaded, ErrorKind::Changed, "registered in place");
        disk.store.collect().expect("collects");
        assert!(disk.store.hold(scan.id()).is_none() && disk.store.problem(scan.id()).is_some());
        restore();
        disk.store.collect().expect("collects");
        disk.restarted().assert_has(&scan, &folder).await;
    }
}

#[tokio::test]
async fn a_folder_is_adopted_by_rename_unless_it_has_hard_links() {
    for linked in [false, true] {
        let (outer, disk) = (folder_with(&["snapshot/model", "snapshot/more/state"]), Disk::new());
        let (folder, outside) = (outer.path().join("snapshot"), outer.path().join("outside"));
        if linked {
            fs::hard_link(folder.join("model"), &outside).expect("links");
        }
        let (before, inode) = (snapshot(&folder), folder.join("model").metadata().expect("exists").ino());
        let scan = scan_all(&folder);
        disk.store.adopt(&scan).await.expect("adopts");
        let stored = disk.stored(&scan).join("files");
        assert_eq!((folder.exists(), snapshot(&stored)), (false, before));
        assert_eq!(stored.join("model").metadata().expect("exists").ino() == inode, !linked);

        // A crash after the first of the two renames leaves this.
        let staged = disk.folder.path().join("incoming").join(scan.id().to_string());
        fs::rename(disk.stored(&scan), staged).expect("moves");
        assert_eq!(disk.restarted().store.hold(scan.id()).is_some(), !linked);
    }
}

#[tokio::test]
async fn a_folder_that_changed_since_its_scan_is_not_adopted_and_stays() {
    let (folder, disk) = (folder_with(&["model"]), Disk::new());
    let scan = scan_all(folder.path());
    flip_byte(&folder.path().join("model"), 0);
    assert_fails(disk.store.adopt(&scan).await, ErrorKind::Changed, "\"model\" changed");
    assert!(folder.path().join("model").exists() && disk.store.list().is_empty());
}

/// Writes a folder's files through a [`TreeWriter`], in parts that are unrelated to chunks.
pub(super) async fn write_streams(store: &Store, folder: &Path) -> Result<Hold> {
    let mut writer = store.writer(0, 0).await?;
    for entry in scan(folder).manifest().entries().filter(|entry| entry.kind != Kind::Folder) {
        let bytes = fs::read(folder.join(&entry.path)).expect("reads");
        let parts: Vec<_> = bytes.chunks(700_001).map(|part| Ok(part.to_vec().into())).collect();
        assert_eq!(writer.add_file(&entry.path, stream::iter(parts)).await?, bytes.len() as u64);
    }
    writer.finish().await
}

#[tokio::test]
async fn streams_make_the_same_tree_as_a_scan() {
    let (folder, disk) = (folder_with(&["a/b/c", "a/d", "a.txt", "e/f"]), Disk::new());
    write(folder.path(), "a/large", noise("large", 17 * MIB));
    write(folder.path(), "empty", "");
    write_streams(&disk.store, folder.path()).await.expect("writes");
    disk.restarted().assert_has(&scan(folder.path()), folder.path()).await;
}

#[tokio::test]
async fn a_writer_refuses_bad_paths_and_broken_streams_and_leaves_nothing() {
    let disk = Disk::new();
    assert_fails(disk.store.writer(u64::MAX, 1).await, ErrorKind::DiskFull, "too full");
    for (second, words) in
        [("a", "out of order"), ("m/x", "is a file"), ("n/../x", "plain relative"), ("z", "cut off")]
    {
        let mut writer = disk.store.writer(0, 2).await.expect("begins");
        writer.add_file(Path::new("m"), stream::empty()).await.expect("adds");
        let content = stream::iter((second == "z").then(|| Err(Error::invalid("cut off"))));
        assert_fails(writer.add_file(Path::new(second), content).await, ErrorKind::Invalid, words);
        assert_fails(writer.finish().await, ErrorKind::Invalid, "earlier file");
    }
    assert_eq!(fs::read_dir(disk.folder.path().join("scratch")).expect("lists").count(), 0);
    assert_eq!(disk.store.list(), []);
}
