//! The log viewer redraws a progress bar in place, and says what it leaves out.

use super::Scene;

pub fn show_progress_bars_and_say_what_is_left_out(scene: &Scene) {
    let (browser, folder) = (&scene.browser, tempfile::tempdir().expect("a folder"));
    let run = format!(
        "cd {}; step() {{ until [ -e $1 ]; do sleep 0.05; done; }}; printf 'first\\r\\n'; \
         for i in $(seq 3000); do printf '\\rstep %d' $i; done; step 1; printf '\\rdone\\n\\377<b>'; step 2; \
         seq -f %099.0f 20000; printf last",
        folder.path().display()
    );
    let id = scene.submit(0, &serde_json::json!({ "name": "bar", "run": run }).to_string());
    browser.open(&format!("{}/jobs/{id}", scene.origin));
    let text = "document.querySelector('pre.logs')?.textContent";
    browser.until("the bar's newest state", &format!("{text} === 'first\\nstep 3000'"));
    std::fs::write(folder.path().join("1"), "").expect("writes");
    browser.until("an unfinished line, as text", &format!("{text} === 'first\\ndone\\n\\ufffd<b>'"));
    std::fs::write(folder.path().join("2"), "").expect("writes");
    browser.until("the last line", &format!("{text}.endsWith('020000\\nlast\\n')"));
    browser.until(
        "a note on the rest",
        "document.querySelector('#logs .note').textContent.includes('left out')",
    );
    assert_eq!(browser.run(&format!("return {text}.length <= 1 << 20")), true);
    scene.mark();
}
