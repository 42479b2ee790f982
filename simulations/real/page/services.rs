//! The views of services show a running service with its traffic, and link to its replica's job and back.

use axum::http::Method;
use starling::surface::fleet::serve::complete;

use super::Scene;
use super::harness::{ask, cli, get, until};

const FILE: &str = "name: chat\nrun: exec \"$STARLING_BIN\" work serve --token-ms 1\n\
                    on_lost_contact: {grace: 1m}\nservice: {ready: /health, slots: 4, replicas: 1}\n";

pub fn are_shown_with_their_traffic(scene: &Scene) {
    let (browser, state) = (&scene.browser, scene.fleet.peers[0].state());
    let view_is = |name: &str| {
        browser.until(name, &format!("document.querySelector('main').dataset.view.startsWith('{name}')"));
    };
    browser.open(&format!("{}/services", scene.origin));
    view_is("Services");
    scene.mark();
    ask(&state, Method::POST, "/v1/services", Some(FILE.as_bytes()), &[]).expect("applied");
    let key = cli(&state, &["service", "key", "chat"]).ok().out.trim().to_owned();
    let url = get(&state, "/v1/services/chat").expect("it exists")["url"].take();
    browser.until("the service is ready", "document.querySelector('tbody .state.ready')");
    scene.looks_right("services");

    browser.click("main a[href='/services/chat']");
    view_is("Service chat");
    until("the page shows a rate of requests", || {
        scene.runtime.block_on(complete(url.as_str().expect("an address"), &key, 100))?;
        let rate = browser.run("return Number(document.querySelectorAll('.tile b')[1].textContent)");
        if rate.as_f64() > Some(0.0) { Ok(()) } else { Err(rate.to_string()) }
    });
    browser.click("[data-act$=keys]");
    browser.click("#ask-go");
    browser.until("a key", "document.querySelector('#issued[open] code')?.textContent.startsWith('stsk-')");
    browser.click("#issued button");
    browser.click("#trial button");
    browser.until("its answer", "document.querySelector('#trial pre')?.textContent.startsWith('0 1 2 ')");
    scene.looks_right("service");
    browser.run("document.querySelector('#trial').elements.key.value = 'stsk-wrong'");
    browser.click("#trial button");
    browser.until("a refusal", "document.querySelector('#trial .bad')?.textContent.startsWith('Status 401')");

    browser.click("main a[href^='/jobs/']");
    view_is("Job ");
    browser.click("main a[href='/services/chat']");
    view_is("Service chat");
    browser.until("its traffic is charted", "document.querySelector('.charts polyline')");
    browser.click("[data-act$=restart]");
    browser.click("#ask-go");
    browser.until("a new revision", "document.querySelector('[data-act$=rollback]')");
    assert!(scene.marked(), "the page was not loaded anew");
    cli(&state, &["service", "delete", "chat", "--wait"]).ok();
}
