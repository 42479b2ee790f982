//! Calls an inference service with `curl`, one request after another, and notes when its tokens arrive.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use anyhow::{Context, anyhow, ensure};

const TOKENS: usize = 10;

/// Times in milliseconds.
#[derive(Default)]
pub struct Times {
    /// From the start of `curl` to each request's first token.
    pub first_token: Vec<f64>,
    /// Between the tokens of one response.
    pub gaps: Vec<f64>,
}

/// Dropping it ends the calls.
pub struct Caller {
    done: Arc<AtomicBool>,
    thread: Option<JoinHandle<anyhow::Result<Times>>>,
}

impl Caller {
    /// `curl` is that program without arguments, and `url` is the service's.
    pub fn start(mut curl: Command, url: &str, key: &str) -> Self {
        curl.args([
            "--silent",
            "--show-error",
            "--fail",
            "--no-buffer",
            "--noproxy",
            "*",
            "--max-time",
            "30",
        ])
        .args(["--header", &format!("Authorization: Bearer {key}")])
        .args(["--data", &format!(r#"{{"stream":true,"max_tokens":{TOKENS}}}"#)])
        .arg(format!("{url}/v1/chat/completions"))
        .stdout(Stdio::piped());
        let done = Arc::new(AtomicBool::new(false));
        let is_done = done.clone();
        let thread = std::thread::spawn(move || {
            let mut times = Times::default();
            while !is_done.load(Ordering::Relaxed) {
                call(&mut curl, &mut times)?;
            }
            Ok(times)
        });
        Self { done, thread: Some(thread) }
    }

    /// Waits for the request that is under way. It is an error if any request has failed.
    pub fn finish(mut self) -> anyhow::Result<Times> {
        self.done.store(true, Ordering::Relaxed);
        self.thread.take().context("no thread")?.join().map_err(|_| anyhow!("the caller has panicked"))?
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.done.store(true, Ordering::Relaxed);
    }
}

fn call(curl: &mut Command, times: &mut Times) -> anyhow::Result<()> {
    let mut last = Instant::now();
    let mut child = curl.spawn().context("this needs curl")?;
    let lines = BufReader::new(child.stdout.take().context("no output")?).lines().map_while(Result::ok);
    let mut tokens = 0;
    for _ in lines.filter(|line| line.starts_with("data: {")) {
        let waited = std::mem::replace(&mut last, Instant::now()).elapsed().as_secs_f64() * 1e3;
        if tokens == 0 { &mut times.first_token } else { &mut times.gaps }.push(waited);
        tokens += 1;
    }
    ensure!(child.wait()?.success() && tokens == TOKENS, "a request got {tokens} of {TOKENS} tokens");
    Ok(())
}
