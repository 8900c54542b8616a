//! Reads a command line or a simple start script: assignments, and one command that runs etcd.

use std::collections::BTreeMap;

use super::{Launch, WORD_BYTES_MAX, unknown};
use crate::offline::preflight::report::Finding;

/// Programs that run the rest of their command line.
const WRAPPERS: [&str; 14] = [
    "exec", "env", "sudo", "nohup", "nice", "ionice", "chrt", "taskset", "numactl", "setpriv", "gosu", "docker",
    "podman", "nerdctl",
];

pub(super) fn read(launch: &mut Launch, script: &str) -> Result<(), Finding> {
    let mut locals = launch.variables.clone();
    for words in commands(script)? {
        if matches!(words[0].as_str(), "." | "source" | "if" | "case" | "for" | "while") {
            return Err(unknown(format!("cannot follow `{}` in a script", words[0])));
        }
        let exports_all = |word: &String| word == "allexport" || word.starts_with('-') && word.contains('a');
        if words[0] == "set" && words.iter().any(exports_all) {
            return Err(unknown("cannot follow `set -a` in a script"));
        }
        let lookup = |name: &str| locals.get(name).cloned().or_else(|| (name == "@").then(String::new));
        if first_argument(&words).is_some() {
            let is_operator = |word: &&String| word.trim_start_matches(['1', '2']).starts_with(['>', '<', '|', '&']);
            let mut expanded = Vec::new();
            // Many units compute GOMAXPROCS with a command, and its value does not matter.
            for word in
                words.iter().take_while(|word| !is_operator(word)).filter(|word| !word.starts_with("GOMAXPROCS=$"))
            {
                let text = expand(word, lookup)?;
                // A variable that is a word of its own usually holds several flags, or none.
                if word.starts_with('$') {
                    expanded.extend(text.split_whitespace().map(str::to_owned))
                } else {
                    expanded.push(text)
                }
            }
            return launch.set_command(expanded);
        }
        assign(&words, &mut locals, &mut launch.variables)?;
    }
    Err(unknown("found no command that runs etcd"))
}

/// The words of each line. A quote or a backslash continues one, and so do flags on the next.
fn commands(script: &str) -> Result<Vec<Vec<String>>, Finding> {
    let (mut commands, mut pending) = (Vec::<Vec<String>>::new(), String::new());
    for line in script.lines().map(|line| line.trim_start_matches("$ ").trim_end()) {
        pending += line;
        match (shlex::split(&pending), commands.last_mut()) {
            (None, _) if WORD_BYTES_MAX < pending.len() => break,
            (None, _) => {
                if pending.ends_with('\\') {
                    pending.truncate(pending.len() - 1)
                } else {
                    pending.push('\n')
                }
                continue;
            }
            (Some(words), Some(last)) if pending.trim_start().starts_with('-') => last.extend(words),
            (Some(words), _) => commands.extend(words.split(|word| word == "&&").map(<[_]>::to_vec)),
        }
        pending.clear();
    }
    commands.retain(|words| !words.is_empty());
    if pending.is_empty() {
        Ok(commands)
    } else {
        Err(unknown("a quote is not closed, or the last line ends with a backslash"))
    }
}

fn assign(
    words: &[String],
    locals: &mut BTreeMap<String, String>,
    exported: &mut BTreeMap<String, String>,
) -> Result<(), Finding> {
    let exports = words[0] == "export";
    let bare = |word: &String| exports.then(|| (word.clone(), format!("${word}")));
    for (name, text) in words[usize::from(exports)..].iter().map_while(|word| assignment(word).or_else(|| bare(word))) {
        match expand(&text, |name| locals.get(name).cloned()) {
            Ok(value) => {
                if exports || exported.contains_key(&name) {
                    exported.insert(name.clone(), value.clone());
                }
                locals.insert(name, value);
            }
            Err(finding) if exports && name.starts_with("ETCD_") => return Err(finding),
            // That matters only if it is used.
            Err(_) => drop(locals.remove(&name)),
        }
    }
    Ok(())
}

/// The position after the program, if that is etcd. Bare flags count as etcd's.
pub(super) fn first_argument(words: &[String]) -> Option<usize> {
    let name = |at: usize| words[at].rsplit('/').next().unwrap_or_default();
    let is_etcd = |at: usize| {
        name(at).split(['-', '_', '.']).next().is_some_and(|stem| matches!(stem, "etcd" | "detcd"))
            && !words[at].contains('=')
            && !words[at].ends_with(".sh")
    };
    let start = words.iter().position(|word| assignment(word).is_none())?;
    if words[start].starts_with('-') {
        return Some(start);
    }
    let end = if WRAPPERS.contains(&name(start)) { words.len() } else { start + 1 };
    // The user and the group are often called etcd too.
    let is_user = |at: usize| at != start && matches!(name(at - 1), "-u" | "-g" | "--user" | "gosu");
    (start..end).find(|at| is_etcd(*at) && !is_user(*at)).map(|at| at + 1)
}

pub(super) fn assignment(word: &str) -> Option<(String, String)> {
    let (name, value) = word.split_once('=')?;
    (!name.is_empty() && name.chars().all(is_in_name)).then(|| (name.to_owned(), value.to_owned()))
}

const fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Replaces `$NAME`, `${NAME}` and `${NAME:-DEFAULT}`.
fn expand(word: &str, lookup: impl Fn(&str) -> Option<String>) -> Result<String, Finding> {
    if word.contains("$(") || word.contains('`') {
        return Err(unknown("a setting depends on the output of a command"));
    }
    let mut parts = word.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        let (name, rest) = braced
            .unwrap_or_else(|| part.split_at(part.find(|next| !is_in_name(next) && next != '@').unwrap_or(part.len())));
        let value = match name.split_once(":-") {
            Some((name, default)) => {
                lookup(name).filter(|value| !value.is_empty()).or_else(|| Some(default.to_owned()))
            }
            None => lookup(name),
        };
        let value = value.filter(|_| text.len() < WORD_BYTES_MAX);
        text = text + &value.ok_or_else(|| unknown(format!("the value of ${name} is not known")))? + rest;
    }
    Ok(text)
}
