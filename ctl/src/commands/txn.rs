//! The `txn` command.

use clap::{Args, Parser};
use detcd_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;

use super::{Context, del, get, input, lease, put};
use crate::failure::{Exit, Outcome};
use crate::output::fields::Fields;
use crate::output::{Lines, print_line};
use crate::text;

/// Runs a transaction read from standard input.
///
/// The input has three sections, each ended by an empty line: comparisons, success requests, failure requests.
///
///   mod("a") > "0"
///
///   put a "was there"
///
///   put a "is new"
///   get b
///
/// A comparison tests value, version, create, mod or lease with =, !=, < or >.
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Txn {
    /// Prompts for each section.
    #[arg(short, long)]
    interactive: bool,
}

#[derive(Parser)]
enum Operation {
    Get(get::Get),
    Put(put::Put),
    Del(del::Del),
}

impl Txn {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let request = pb::TxnRequest {
            compare: self.read_section("compares:", comparison)?,
            success: self.read_section("success requests (get, put, del):", operation)?,
            failure: self.read_section("failure requests (get, put, del):", operation)?,
        };
        let response = context.client().await?.call_no_default_timeout(request).await?;
        let output = context.printer.output().simple(|out| simple(out, &response));
        output.fields(|out| fields(out, &response)).message(&response).print()
    }

    fn read_section<T>(&self, prompt: &str, parse: fn(&[u8]) -> Outcome<T>) -> Outcome<Vec<T>> {
        if self.interactive {
            print_line(prompt)?;
        }
        let mut parsed = Vec::new();
        // Truncated input must not be accepted as a complete transaction.
        while let Some(line) = input::line()? {
            match line.trim_ascii() {
                b"" => return Ok(parsed),
                line => parsed.push(parse(line)?),
            }
        }
        Err(Exit::INVALID_INPUT
            .with_message("EOF")
            .hint("end all three sections with an empty line; nothing was executed"))
    }
}

fn comparison(line: &[u8]) -> Outcome<pb::Compare> {
    parse_comparison(line).ok_or_else(|| {
        let hint = r#"use the form mod("key") > "0", with value, version, create, mod or lease, and =, !=, < or >"#;
        Exit::INVALID_INPUT.with_message(format!("malformed comparison: {}", text::sanitize(line))).hint(hint)
    })
}

fn parse_comparison(line: &[u8]) -> Option<pb::Compare> {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    let (target, rest) = line.split_at(line.iter().position(|byte| *byte == b'(')?);
    let mut rest = rest[1..].trim_ascii_start();
    let key = input::unquote(&mut rest)?.into();
    let rest = rest.trim_ascii_start().strip_prefix(b")")?.trim_ascii_start();
    let mut operators = [("=", Equal), ("!=", NotEqual), ("<", Less), (">", Greater)].into_iter();
    let (mut rest, result) = operators
        .find_map(|(operator, result)| Some((rest.strip_prefix(operator.as_bytes())?.trim_ascii(), result)))?;
    let value = input::unquote(&mut rest).filter(|_| rest.is_empty())?;
    let number = String::from_utf8_lossy(&value);
    let (target, operand) = match &target.trim_ascii().to_ascii_lowercase()[..] {
        b"ver" | b"version" => (CompareTarget::Version, TargetUnion::Version(number.parse().ok()?)),
        b"c" | b"create" => (CompareTarget::Create, TargetUnion::CreateRevision(number.parse().ok()?)),
        b"m" | b"mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number.parse().ok()?)),
        b"lease" => (CompareTarget::Lease, TargetUnion::Lease(lease::parse_id(&number).ok()?)),
        b"val" | b"value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        _ => return None,
    };
    Some(pb::Compare {
        result: result.into(),
        target: target.into(),
        key,
        target_union: Some(operand),
        ..Default::default()
    })
}

fn operation(line: &[u8]) -> Outcome<pb::RequestOp> {
    let invalid =
        |cause| Exit::INVALID_INPUT.with_message(format!("invalid txn request: {}", text::sanitize(line))).hint(cause);
    let request = match input::parse(line).map_err(invalid)? {
        Operation::Get(get) => Request::RequestRange(get.request()?),
        Operation::Put(put) => Request::RequestPut(put.request()?),
        Operation::Del(del) => Request::RequestDeleteRange(del.request()?),
    };
    Ok(pb::RequestOp { request: Some(request) })
}

fn simple(out: &mut Lines, response: &pb::TxnResponse) {
    out.line(if response.succeeded { "SUCCESS" } else { "FAILURE" });
    for inner in response.responses.iter().flat_map(|operation| &operation.response) {
        out.line("");
        match inner {
            Response::ResponseRange(inner) => inner.kvs.iter().for_each(|kv| out.key_value(kv)),
            Response::ResponsePut(inner) => put::simple(out, inner),
            Response::ResponseDeleteRange(inner) => del::simple(out, inner),
            Response::ResponseTxn(inner) => simple(out, inner),
        }
    }
}

fn fields(out: &mut Fields, response: &pb::TxnResponse) {
    out.header(response.header);
    out.plain("Succeeded", response.succeeded);
    for inner in response.responses.iter().flat_map(|operation| &operation.response) {
        match inner {
            Response::ResponseRange(inner) => get::fields(out, inner),
            Response::ResponsePut(inner) => put::fields(out, inner),
            Response::ResponseDeleteRange(inner) => del::fields(out, inner),
            Response::ResponseTxn(inner) => fields(out, inner),
        }
    }
}
