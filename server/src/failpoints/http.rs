//! gofail's HTTP API. It has its own thread, so it responds while a failpoint blocks the member.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use detcd_io::failpoints::Failpoint;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::{activate_list, active, find, name_of, parse};

const BODY_BYTES_MAX: usize = 64 << 10;
const CONNECTIONS_MAX: usize = 16;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const DISABLED: &str = "failpoint is disabled";

/// The number of requests that were executed, and whose response is not written yet.
static RESPONDING: AtomicUsize = AtomicUsize::new(0);

pub(super) fn is_responding() -> bool {
    RESPONDING.load(SeqCst) > 0
}

/// An address without a host means loopback, because the API has no authentication.
pub(super) fn listen(address: &str) -> io::Result<()> {
    let host = if address.starts_with(':') { "127.0.0.1" } else { "" };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(TcpListener::bind(format!("{host}{address}")))?;
    std::thread::Builder::new().name("detcd-gofail".to_owned()).spawn(move || runtime.block_on(accept(listener)))?;
    Ok(())
}

async fn accept(listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        tokio::spawn(async move {
            serve(stream).await;
            drop(permit);
        });
    }
}

/// Serves one request, so that the end of the connection shows that its response is written.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin) {
    let is_executed = Arc::new(AtomicBool::new(false));
    let for_service = Arc::clone(&is_executed);
    let service = service_fn(move |request| respond(request, Arc::clone(&for_service)));
    let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
    RESPONDING.fetch_sub(usize::from(is_executed.load(SeqCst)), SeqCst);
}

async fn respond(
    request: Request<Incoming>,
    is_executed: Arc<AtomicBool>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    is_executed.store(true, SeqCst);
    RESPONDING.fetch_add(1, SeqCst);
    let path = head.uri.path().trim_start_matches('/');
    let (status, text) = match body {
        Ok(body) => execute(head.method.as_str(), path, &String::from_utf8_lossy(&body.to_bytes())),
        Err(error) => (StatusCode::BAD_REQUEST, format!("failed to read the request body: {error}\n")),
    };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    Ok(response)
}

fn execute(method: &str, path: &str, body: &str) -> (StatusCode, String) {
    let result = match (method, path) {
        ("GET", "") => return (StatusCode::OK, list()),
        ("GET", _) => return status(path),
        ("PUT", "failpoints") => activate_list(body),
        ("PUT", _) => parse(path, body).map(|entry| active().extend([entry])),
        ("DELETE", _) => find(path).and_then(|found| active().remove(&found).map(drop).ok_or_else(|| DISABLED.into())),
        _ => return (StatusCode::METHOD_NOT_ALLOWED, "use GET, PUT or DELETE\n".to_owned()),
    };
    match result {
        Ok(()) => (StatusCode::NO_CONTENT, String::new()),
        Err(error) => (StatusCode::BAD_REQUEST, error + "\n"),
    }
}

fn list() -> String {
    let active = active();
    let terms = |failpoint| active.get(&failpoint).map_or("", |terms| terms.text.as_str());
    let mut lines: Vec<_> = Failpoint::ALL.iter().map(|&each| format!("{}={}\n", name_of(each), terms(each))).collect();
    lines.sort();
    lines.concat()
}

fn status(path: &str) -> (StatusCode, String) {
    let counted = path.strip_suffix("/count");
    let failpoint = match find(counted.unwrap_or(path)) {
        Ok(failpoint) => failpoint,
        Err(error) => return (StatusCode::NOT_FOUND, error + "\n"),
    };
    match (active().get(&failpoint), counted) {
        (Some(terms), Some(_)) => (StatusCode::OK, terms.executions.to_string()),
        (Some(terms), None) => (StatusCode::OK, format!("{}\n", terms.text)),
        (None, Some(_)) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{DISABLED}\n")),
        (None, None) => (StatusCode::NOT_FOUND, format!("{DISABLED}\n")),
    }
}
