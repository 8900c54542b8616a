//! gofail's term language, such as `2*off->50.0%sleep("1s")`. Each hit runs the first term whose modifiers allow it.

use std::time::Duration;

use detcd_common::go_syntax::parse_duration;
use detcd_io::entropy::Entropy;
use detcd_io::failpoints::Injection;

#[derive(Clone)]
pub(super) enum Action {
    Off,
    Print,
    Panic,
    Inject(Injection),
}

enum Modifier {
    /// The remaining number of executions.
    Count(u64),
    Percent(f64),
}

/// The state of an active failpoint.
pub(super) struct Terms {
    pub(super) text: String,
    /// The number of hits that ran a term.
    pub(super) executions: u64,
    chain: Vec<(Vec<Modifier>, Action)>,
    entropy: Entropy,
}

impl Terms {
    pub(super) fn parse(text: &str, entropy: Entropy) -> Result<Self, String> {
        let invalid = || format!(r#"invalid terms {text:?}; expected for example panic, return("x") or 2*sleep("1s")"#);
        let mut rest = text.trim();
        let mut chain = Vec::new();
        loop {
            let modifiers = std::iter::from_fn(|| take_modifier(&mut rest)).collect();
            chain.push((modifiers, take_action(&mut rest).ok_or_else(invalid)?));
            if rest.is_empty() {
                return Ok(Self { text: text.trim().to_owned(), executions: 0, chain, entropy });
            }
            rest = rest.strip_prefix("->").ok_or_else(invalid)?;
        }
    }

    pub(super) fn next_action(&mut self) -> Option<Action> {
        let mut allows = |modifier: &mut Modifier| match modifier {
            Modifier::Count(remaining) => std::mem::replace(remaining, remaining.saturating_sub(1)) > 0,
            Modifier::Percent(percent) => (self.entropy.draw(0, 99_999_999) as f64) < *percent * 1e6,
        };
        let mut chain = self.chain.iter_mut();
        let action = chain.find_map(|(modifiers, action)| modifiers.iter_mut().all(&mut allows).then_some(action))?;
        self.executions += 1;
        Some(action.clone())
    }
}

fn take_modifier(rest: &mut &str) -> Option<Modifier> {
    let (number, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let modifier = match tail.chars().next()? {
        '*' => Modifier::Count(number.parse().ok()?),
        '%' => Modifier::Percent(number.parse().ok()?),
        _ => return None,
    };
    *rest = &tail[1..];
    Some(modifier)
}

fn take_action(rest: &mut &str) -> Option<Action> {
    let (name, tail) = rest.split_at(rest.find(['(', '-']).unwrap_or(rest.len()));
    let (argument, tail) = match (tail.strip_prefix("(\""), tail.strip_prefix('(')) {
        (Some(quoted), _) => quoted.split_once("\")")?,
        (None, Some(bare)) => bare.split_once(')')?,
        (None, None) => ("", tail),
    };
    *rest = tail;
    Some(match name {
        "off" => Action::Off,
        "print" => Action::Print,
        "panic" => Action::Panic,
        "return" => Action::Inject(Injection::Error(argument.to_owned())),
        "sleep" => Action::Inject(Injection::Sleep(match argument.parse() {
            Ok(millis) => Duration::from_millis(millis),
            Err(_) => Duration::from_nanos(parse_duration(argument).ok()?.try_into().ok()?),
        })),
        _ => return None,
    })
}
