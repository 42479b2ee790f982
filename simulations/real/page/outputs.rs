//! A job's page lists its outputs as text, and a click saves a file without the browser displaying it.

use super::Scene;

pub fn are_listed_and_downloaded(scene: &Scene) {
    let browser = &scene.browser;
    let downloads = tempfile::tempdir().expect("a folder");
    browser.download_into(downloads.path());
    let id = scene.submit(
        0,
        "name: results\noutputs: [out, missing.pt]\nrun: |\n  mkdir out; cd out; ln -s a.html latest\n  \
         echo '<script>window.starlingMark = 2</script>' >a.html; echo odd >'b <img src=x> \"1\".txt'\n",
    );
    browser.open(&format!("{}/jobs/{id}", scene.origin));
    browser.until("the outputs are listed", "document.querySelectorAll('td a[download]').length === 2");
    scene.mark();
    let shown = browser.run("return document.querySelector('main').textContent").to_string();
    for part in ["out/b <img src=x>", "links to a.html", "does not exist"] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    browser.run("document.querySelector('td a[download]').scrollIntoView({block: 'center'})");
    scene.looks_right("outputs");
    browser.click("a[download='a.html']");
    let begun = std::time::Instant::now();
    let saved = loop {
        match std::fs::read_to_string(downloads.path().join("a.html")) {
            Ok(text) if !text.is_empty() => break text,
            other => assert!(begun.elapsed() < super::driver::LONG, "the file was not saved: {other:?}"),
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    };
    assert_eq!(saved, "<script>window.starlingMark = 2</script>\n");
    assert!(scene.marked(), "the page stayed, and the file's script did not run");
}
