//! Checks a caller's request, and tries clusters until one takes it.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{HOST, HeaderValue, UPGRADE};
use hyper::{Method, Request, Response, Version};
use starling_serving::Service;

use crate::hop::{self, Sent};
use crate::listener::Caller;
use crate::problem::Problem;
use crate::reply::Reply;
use crate::request::{self, Call};
use crate::service::Served;
use crate::visit::Visit;
use crate::{Shared, affinity, headers, replica};

/// A request that may be routed.
struct Accepted {
    served: Arc<Served>,
    service: Arc<Service>,
    call: Call,
}

pub async fn answer(shared: &Arc<Shared>, caller: &Caller, request: Request<Incoming>) -> Response<Reply> {
    if request.uri().path() == "/" {
        // For the health checks of load balancers.
        return Response::new(Reply::text("ok\n"));
    }
    let mut named = None;
    let accepted = match accept(shared, caller, request, &mut named).await {
        Ok(accepted) => accepted,
        Err(problem) => {
            named.as_ref().map_or(&shared.strays, |served| &served.counters.outcomes).count(problem.code());
            return problem.response();
        }
    };
    let mut visit = Visit::begin(accepted.served.clone());
    match route(shared, &accepted, &mut visit).await {
        Ok(mut response) => {
            *response.version_mut() = Version::HTTP_11;
            response.body_mut().count(visit);
            response
        }
        Err(problem) => {
            visit.fail(problem);
            problem.response()
        }
    }
}

/// The body is read only once the key is known to be right. `named` is set to the service that an error counts for.
async fn accept(
    shared: &Shared,
    caller: &Caller,
    request: Request<Incoming>,
    named: &mut Option<Arc<Served>>,
) -> Result<Accepted, Problem> {
    let (mut head, body) = request.into_parts();
    if head.version != Version::HTTP_11 {
        return Err(Problem::OldHttp);
    } else if head.method == Method::CONNECT || head.method == Method::TRACE {
        return Err(Problem::Method);
    } else if head.headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        return Err(Problem::Upgrade);
    }
    let (name, path) = request::split(&head.uri).ok_or(Problem::NoService)?;
    let key = headers::key(&head.headers);
    let mut authorize = || {
        let served = shared.service(name).ok_or(Problem::NoService)?;
        let service = served.known().service;
        *named = Some(served.clone());
        match key {
            _ if service.deleting => Err(Problem::NoService),
            Some(key) if service.accepts(key.as_bytes()) => Ok((served, service)),
            _ => Err(Problem::WrongKey),
        }
    };
    let (served, service) = match authorize() {
        Err(_) if key.is_some() => {
            shared.mesh.refresh_services().await;
            authorize()?
        }
        checked => checked?,
    };
    let limit = service.target().settings.max_body.0.min(shared.config.buffer_bytes);
    caller.count_for(shared, &service)?;
    let body = request::Buffer::new(shared, &service).read(body, limit, shared.config.client_timeout).await?;
    let affinity = affinity::of(&head.headers, &body);
    headers::strip(&mut head.headers);
    head.headers.insert(headers::FORWARDED_FOR, caller.address.clone());
    if let Some(host) = head.headers.remove(HOST) {
        head.headers.insert(headers::FORWARDED_HOST, host);
    }
    Ok(Accepted {
        served,
        service,
        call: Call { method: head.method, path, headers: head.headers, body, affinity },
    })
}

async fn route(
    shared: &Arc<Shared>,
    accepted: &Accepted,
    visit: &mut Visit,
) -> Result<Response<Reply>, Problem> {
    let Accepted { served, service, call } = accepted;
    loop {
        let cluster = visit.next_cluster(&shared.me, &service.target().settings).await?;
        let sent = if cluster == shared.me {
            replica::forward(shared, served, call).await?.map_or(Sent::Refused, Sent::Answered)
        } else {
            // Boxed to keep the future of every request small.
            Box::pin(hop::forward(shared, served, &cluster, call)).await?
        };
        match sent {
            Sent::Answered(mut response) => {
                if let Ok(name) = HeaderValue::from_str(cluster.as_str()) {
                    response.headers_mut().insert(headers::CLUSTER, name);
                }
                return Ok(response);
            }
            Sent::Refused => visit.refused(true),
            Sent::Unreachable => visit.refused(false),
        }
    }
}
