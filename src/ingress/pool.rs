//! HTTP/1.1 connections to one local replica.
//!
//! A connection has no task of its own. Whoever uses it drives it, so dropping a request closes its connection, which
//! tells the replica to stop generating.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout};

use crate::{Connect, Stream, lock};

/// Servers close idle connections after as little as 2 s. A request that crosses such a close could not be retried.
const IDLE_MAX: Duration = Duration::from_secs(1);
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const DISCARD_WITHIN: Duration = Duration::from_millis(50);
/// Every open stream keeps a read buffer of this size, which also limits a response's headers. nginx has the same default.
const READ_BYTES: usize = 4 << 10;

/// Boxed, because hyper reserves room for 32 requests on each connection.
type Payload = Box<Full<Bytes>>;

/// Why a request has no response.
pub enum SendError {
    /// The replica has not seen the request, so it may go elsewhere.
    NotSent,
    /// The replica may have seen it.
    Broken,
}

pub struct Connection {
    sender: http1::SendRequest<Payload>,
    /// None once it has ended.
    io: Option<Box<http1::Connection<TokioIo<Stream>, Payload>>>,
}

impl Connection {
    /// Moves bytes. Errors reach the caller through the response or its body.
    pub fn drive(&mut self, cx: &mut Context<'_>) {
        if self.io.as_mut().is_some_and(|io| Pin::new(&mut **io).poll(cx).is_ready()) {
            self.io = None;
        }
    }

    /// Also notices if the replica has closed the connection.
    fn is_idle(&mut self) -> bool {
        self.drive(&mut Context::from_waker(Waker::noop()));
        self.io.is_some() && self.sender.is_ready()
    }

    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, SendError> {
        let mut response = pin!(self.sender.try_send_request(request.map(Box::new)));
        let sent = poll_fn(|cx| {
            self.drive(cx);
            response.as_mut().poll(cx)
        });
        sent.await.map_err(SendError::of)
    }

    /// Briefly reads a body that nobody needs, because servers log an error if their response is cut off.
    pub async fn discard(mut self, mut body: Incoming) {
        let end = poll_fn(|cx| {
            loop {
                self.drive(cx);
                if !matches!(ready!(Pin::new(&mut body).poll_frame(cx)), Some(Ok(_))) {
                    return Poll::Ready(());
                }
            }
        });
        let _ = timeout(DISCARD_WITHIN, end).await;
    }
}

impl SendError {
    pub fn of<T>(mut error: TrySendError<T>) -> Self {
        if error.take_message().is_some() { Self::NotSent } else { Self::Broken }
    }
}

pub struct Pool {
    connect: Arc<dyn Connect>,
    /// With the time of their last use, oldest first. There are never more than the replica has had requests at once.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

impl Pool {
    pub fn new(connect: Arc<dyn Connect>) -> Self {
        Self { connect, idle: Mutex::default() }
    }

    pub async fn get(&self) -> io::Result<Connection> {
        loop {
            let Some((mut connection, since)) = lock(&self.idle).pop() else { break };
            if since.elapsed() < IDLE_MAX && connection.is_idle() {
                return Ok(connection);
            }
        }
        // Boxed to keep the future of every request small.
        Box::pin(self.open()).await
    }

    pub async fn open(&self) -> io::Result<Connection> {
        let stream = TokioIo::new(timeout(CONNECT_WITHIN, self.connect.connect()).await??);
        // Without `writev`, each connection would keep a copy of the largest body that it has sent.
        let handshake =
            http1::Builder::new().writev(true).read_buf_exact_size(Some(READ_BYTES)).handshake(stream);
        let (sender, io) = handshake.await.map_err(io::Error::other)?;
        Ok(Connection { sender, io: Some(Box::new(io)) })
    }

    /// Takes back a connection whose response was read to its end.
    pub fn put(&self, mut connection: Connection) {
        if connection.is_idle() {
            lock(&self.idle).push((connection, Instant::now()));
        }
    }

    pub fn close_expired(&self) {
        lock(&self.idle).retain(|(_, since)| since.elapsed() < IDLE_MAX);
    }
}
