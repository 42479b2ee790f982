//! Reads the logs of one job, and follows them across broken connections, peer restarts and new attempts.

use std::io::{IsTerminal, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::Method;
use starling_base::lock;
use starling_client::client::{Answer, Client, ClientFailure, escape};
use starling_client::documents::JobDocument;
use starling_client::logs::{Frame, Renderer, Source};
use starling_os::say;

use super::HEAD_WITHIN;
use crate::args::LogsArgs;
use crate::{Failure, plain};

const RETRY_EVERY: Duration = Duration::from_millis(500);
/// A peer that does not answer is asked this often, which takes at least ten minutes.
const TRIES_WITHOUT_PEER: u32 = 1_200;
/// The rest of the log of an attempt that has ended is asked for this often.
const TRIES_AFTER_END: u32 = 20;
/// Bytes that `logs --json` collects.
const JSON_BYTES_MAX: usize = 32 << 20;

/// Why not everything was printed.
pub enum Stop {
    /// The output takes nothing more.
    OutputClosed,
    /// A part of the logs is not available, and the user has been told.
    Incomplete,
    Failed(Failure),
}

impl From<ClientFailure> for Stop {
    fn from(failure: ClientFailure) -> Self {
        Self::Failed(failure.into())
    }
}

/// Standard output, or the buffer of `--json`.
#[derive(Clone)]
pub struct Output(Option<Arc<Mutex<Vec<u8>>>>);

impl Output {
    pub fn new(collect: bool) -> Self {
        Self(collect.then(Arc::default))
    }

    /// Takes what was collected.
    pub fn collected(&self) -> Option<Vec<u8>> {
        Some(std::mem::take(&mut *lock(self.0.as_ref()?)))
    }

    fn write(&self, bytes: &[u8]) -> Result<(), Stop> {
        if let Some(buffer) = &self.0 {
            let mut buffer = lock(buffer);
            if buffer.len() + bytes.len() > JSON_BYTES_MAX {
                return Err(Stop::OutputClosed);
            }
            buffer.extend_from_slice(bytes);
            return Ok(());
        }
        let mut out = std::io::stdout();
        let disarmed = out.is_terminal().then(|| super::terminal::disarm(bytes));
        out.write_all(disarmed.as_deref().unwrap_or(bytes)).and_then(|()| out.flush()).map_err(|error| {
            match error.kind() {
                std::io::ErrorKind::BrokenPipe => Stop::OutputClosed,
                _ => Stop::Failed(Failure::Io(format!("cannot write the logs: {error}"))),
            }
        })
    }
}

/// What has been printed of one attempt.
struct Progress {
    renderer: Renderer,
    /// An older peer sends only text. It is resumed by asking the same again and counting bytes.
    text_only: bool,
}

/// Prints the logs of one job.
#[derive(Clone)]
pub struct Reader {
    pub client: Client,
    pub args: LogsArgs,
    /// Goes before each line.
    pub label: String,
    pub output: Output,
}

impl Reader {
    pub async fn print(&self) -> Result<(), Stop> {
        if self.args.follow {
            return self.follow().await;
        }
        let mut progress = self.progress();
        let copied = self.copy(self.args.epoch, &mut progress).await;
        self.output.write(&progress.renderer.render(Frame::End, &[]))?;
        copied
    }

    /// The same for a job of `array`, which a follower waits for until it is created.
    pub async fn print_element(&self, array: &str) -> Result<(), Stop> {
        while self.args.follow
            && matches!(self.job(&self.args.id).await, Err(ClientFailure::Api(404 | 409, _)))
            && !self.job(array).await?.done
        {
            tokio::time::sleep(RETRY_EVERY).await;
        }
        self.print().await
    }

    async fn follow(&self) -> Result<(), Stop> {
        let (mut shown, mut result, mut told) = (None, Ok(()), false);
        loop {
            let job = self.job(&self.args.id).await?;
            let next = match shown {
                None => self.args.epoch.or(job.attempts.last().map(|attempt| attempt.epoch)),
                Some(_) if self.args.epoch.is_some() => return result,
                Some(shown) => job.attempts.iter().find(|attempt| attempt.epoch > shown).map(|attempt| {
                    say!(
                        "-- {}the job continues on {} as attempt {}",
                        self.label,
                        attempt.cluster,
                        attempt.epoch
                    );
                    attempt.epoch
                }),
            };
            match next {
                Some(epoch) => match self.follow_attempt(epoch).await {
                    Err(Stop::Incomplete) => result = Err(Stop::Incomplete),
                    other => other?,
                },
                None if job.done => return result,
                None => {
                    if job.no_majority && !std::mem::replace(&mut told, true) {
                        say!(
                            "-- {}no more output for now; waiting for a majority of the job's replicas",
                            self.label
                        );
                    }
                    tokio::time::sleep(RETRY_EVERY).await;
                }
            }
            shown = next.or(shown);
        }
    }

    async fn follow_attempt(&self, epoch: u64) -> Result<(), Stop> {
        let (mut progress, mut tries, mut told) = (self.progress(), 0, false);
        let error = loop {
            let error = match self.copy(Some(epoch), &mut progress).await {
                Err(Stop::Failed(Failure::Client(error)))
                    if is_transient(&error) || matches!(error, ClientFailure::Api(404, _)) =>
                {
                    error
                }
                other => return other,
            };
            let job = self.job(&self.args.id).await?;
            let attempt = job.attempts.iter().find(|attempt| attempt.epoch == epoch);
            let ended = job.done || attempt.is_none_or(|attempt| attempt.outcome.is_some());
            tries += u32::from(ended);
            if !is_transient(&error) && !progress.renderer.has_started() {
                // The second try after the end rules out that the attempt ran between the two requests.
                if tries > 1 {
                    let chosen =
                        self.args.epoch.is_some() || self.args.rank.is_some_and(|rank| rank >= job.nodes);
                    let ran = attempt.is_some_and(|attempt| attempt.started_at_ms.is_some());
                    return if chosen || (ran && job.done) { Err(error.into()) } else { Ok(()) };
                }
            } else if !std::mem::replace(&mut told, true) {
                say!("-- {}the log of attempt {epoch} was interrupted; reconnecting", self.label);
            }
            if tries > TRIES_AFTER_END {
                break error;
            }
            tokio::time::sleep(RETRY_EVERY).await;
        };
        self.output.write(&progress.renderer.render(Frame::End, &[]))?;
        let why = plain(&error.to_string());
        say!(
            "-- {}the rest of the log of attempt {epoch} is missing, and its size is unknown: {why}",
            self.label
        );
        Err(Stop::Incomplete)
    }

    /// Reads a job, and waits for a peer that is restarting.
    async fn job(&self, id: &str) -> Result<JobDocument, ClientFailure> {
        let mut tries = 0;
        loop {
            match self.client.get(&super::last_known(id)).await {
                Err(error) if is_transient(&error) && tries < TRIES_WITHOUT_PEER => {
                    if tries == 0 {
                        say!("-- {}{}; retrying for ten minutes", self.label, plain(&error.to_string()));
                    }
                    tries += 1;
                    tokio::time::sleep(RETRY_EVERY).await;
                }
                answer => return answer,
            }
        }
    }

    fn progress(&self) -> Progress {
        Progress { renderer: Renderer::labelled(self.label.clone()), text_only: false }
    }

    async fn open(
        &self,
        epoch: Option<u64>,
        tail: Option<u64>,
        format: &str,
    ) -> Result<Answer, ClientFailure> {
        let args = &self.args;
        let mut path = format!("/v1/jobs/{}/logs?follow={}{format}", escape(&args.id), args.follow);
        for (name, value) in [("rank", args.rank.map(u64::from)), ("tail", tail), ("epoch", epoch)] {
            path.extend(value.map(|value| format!("&{name}={value}")));
        }
        path.extend(args.stream.iter().map(|stream| format!("&stream={stream}")));
        self.client.open(Method::GET, &path, None, &[], HEAD_WITHIN).await
    }

    /// Asks for an attempt's log once, and prints what is new in it.
    async fn copy(&self, epoch: Option<u64>, progress: &mut Progress) -> Result<(), Stop> {
        let Progress { renderer, text_only } = progress;
        if !*text_only {
            // After a reconnect the last lines are others, so the whole log is asked for and the known part skipped.
            let tail = self.args.tail.filter(|_| !renderer.has_started());
            match self.open(epoch, tail, "&format=frames").await {
                Err(ClientFailure::Api(400, _)) if !renderer.has_started() => *text_only = true,
                answer => return self.copy_frames(answer?, renderer).await,
            }
        }
        let (mut answer, mut offset) = (self.open(epoch, self.args.tail, "").await?, 0);
        while let Some(chunk) = answer.chunk().await? {
            let frame = Frame::Data { stream: (0, Source::Stdout), offset, length: chunk.len() };
            self.output.write(&renderer.render(frame, &chunk))?;
            offset += chunk.len() as u64;
        }
        self.output.write(&renderer.render(Frame::End, &[]))
    }

    async fn copy_frames(&self, mut answer: Answer, renderer: &mut Renderer) -> Result<(), Stop> {
        let (target, mut buffer) = (self.client.target(), Vec::new());
        while let Some(chunk) = answer.chunk().await? {
            buffer.extend_from_slice(&chunk);
            while let Some((frame, data)) =
                Frame::decode(&mut buffer).map_err(|why| ClientFailure::Protocol(target.clone(), why))?
            {
                self.output.write(&renderer.render(frame, &data))?;
                if frame == Frame::End {
                    return Ok(());
                }
            }
        }
        Err(ClientFailure::Broken(target.clone(), "the log ended early".into()).into())
    }
}

/// Whether asking again may succeed.
fn is_transient(error: &ClientFailure) -> bool {
    matches!(
        error,
        ClientFailure::Unreachable(..) | ClientFailure::Broken(..) | ClientFailure::Api(429 | 500.., _)
    )
}
