//! HTTP connections that stay open, and a load that keeps one request in flight on each of them.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use axum::http::{Method, Request, header};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use super::Sample;

/// Sent with every request of a connection.
pub type Headers = Vec<(&'static str, String)>;

pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    headers: Headers,
}

impl Connection {
    pub async fn tcp(address: &str, headers: Headers) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connecting to {address}"))?;
        stream.set_nodelay(true)?;
        Self::over(stream, headers).await
    }

    pub async fn unix(socket: &Path) -> anyhow::Result<Self> {
        Self::over(UnixStream::connect(socket).await?, Headers::new()).await
    }

    async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        headers: Headers,
    ) -> anyhow::Result<Self> {
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self { sender, headers })
    }

    pub async fn get(&mut self, path: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_slice(&self.send(Method::GET, path, Bytes::new()).await?)?)
    }

    /// Posts JSON, and returns the body of a successful answer.
    pub async fn post(&mut self, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        self.send(Method::POST, path, body).await
    }

    async fn send(&mut self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost")
            .header(header::CONTENT_TYPE, "application/json");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        self.sender.ready().await?;
        let answer = self.sender.send_request(request.body(Full::new(body))?).await?;
        let status = answer.status();
        let bytes = answer.into_body().collect().await?.to_bytes();
        ensure!(status.is_success(), "{path} answered {status}: {}", String::from_utf8_lossy(&bytes));
        Ok(bytes)
    }
}

/// The latency of each operation of a load, and how long the load took.
#[derive(Default)]
pub struct Load {
    pub latency_ms: Sample,
    pub seconds: f64,
}

impl Load {
    pub fn rate(&self) -> f64 {
        self.latency_ms.len() as f64 / self.seconds
    }

    /// Lets each connection post a request, wait for the answer, and post the next.
    ///
    /// `next` gets the connection's index and its operations so far, and returns a path and a body, or none to stop.
    /// `done` gets the path and the answer, and says how many operations succeeded.
    pub async fn run(
        &mut self,
        connections: Vec<Connection>,
        next: impl Fn(usize, usize) -> Option<(String, Bytes)> + Clone + Send + 'static,
        done: impl Fn(&str, &[u8]) -> anyhow::Result<usize> + Clone + Send + 'static,
    ) -> anyhow::Result<()> {
        let begun = Instant::now();
        let mut tasks = tokio::task::JoinSet::new();
        for (n, mut connection) in connections.into_iter().enumerate() {
            let (next, done) = (next.clone(), done.clone());
            tasks.spawn(async move {
                let mut sample = Sample::default();
                while let Some((path, body)) = next(n, sample.len()) {
                    let at = Instant::now();
                    let answer = connection.post(&path, body).await?;
                    let waited = at.elapsed().as_secs_f64() * 1e3;
                    (0..done(&path, &answer)?).for_each(|_| sample.add(waited));
                }
                Ok::<_, anyhow::Error>(sample)
            });
        }
        while let Some(sample) = tasks.join_next().await {
            self.latency_ms.extend(&sample??);
        }
        self.seconds += begun.elapsed().as_secs_f64();
        Ok(())
    }
}
