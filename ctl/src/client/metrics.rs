//! Fetches and parses a member's `/metrics`, and estimates its clock offset from the `Date` header.

use std::error::Error;
use std::time::SystemTime;

use bytes::Bytes;
use http::header::{DATE, HOST};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;

use super::Client;
use crate::failure::{Exit, Outcome};

const BYTES_MAX: usize = 16 << 20;

pub(crate) struct Metrics {
    pub(crate) text: String,
    /// A lower bound, in seconds, on how far the member's clock is ahead of the local one. Negative if it is behind.
    pub(crate) clock_offset: i64,
}

impl Client {
    /// Fetches the metrics of the first endpoint.
    pub(crate) async fn metrics(&self) -> Outcome<Metrics> {
        self.page("/metrics").await
    }

    /// Fetches any text from the first endpoint's HTTP API.
    pub(crate) async fn page(&self, path: &str) -> Outcome<Metrics> {
        let result = tokio::time::timeout(self.config.limits.command(), self.fetch(path)).await;
        result
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| Exit::ERROR.with_message(format!("cannot read {path} of {}: {error}", self.name())))
    }

    async fn fetch(&self, path: &str) -> Result<Metrics, Box<dyn Error + Send + Sync>> {
        let socket = self.config.tls.open(&self.endpoints[0], "http/1.1").await?;
        let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(driver);
        let request = http::Request::get(path).header(HOST, self.endpoints[0].authority());
        let sent_at = SystemTime::now();
        let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
        if !response.status().is_success() {
            return Err(format!("HTTP status {}", response.status()).into());
        }
        let date = response.headers().get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let seconds = |from, to: SystemTime| to.duration_since(from).unwrap_or_default().as_secs().cast_signed();
        let clock_offset = date.map_or(0, |date| seconds(SystemTime::now(), date) - seconds(date, sent_at));
        let body = Limited::new(response.into_body(), BYTES_MAX).collect().await?.to_bytes();
        Ok(Metrics { text: String::from_utf8_lossy(&body).into_owned(), clock_offset })
    }
}

impl Metrics {
    /// Returns the value of a metric without labels.
    pub(crate) fn value(&self, name: &str) -> Option<f64> {
        self.text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Returns each sample of a metric, paired with its value of `label`.
    pub(crate) fn by_label(&self, name: &str, label: &str) -> Vec<(&str, f64)> {
        let samples = self.text.lines().filter_map(|line| {
            let (labels, value) = line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once("} ")?;
            let label_value = labels.split(',').find_map(|pair| pair.strip_prefix(label)?.strip_prefix('='))?;
            Some((label_value.trim_matches('"'), value.parse().ok()?))
        });
        samples.collect()
    }
}
