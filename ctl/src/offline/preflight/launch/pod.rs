//! Reads the etcd container of a Kubernetes manifest: its command, variables, host paths and memory limit.

use detcd_common::size;
use serde_json::Value;

use super::{Launch, substitute, unknown};
use crate::offline::preflight::report::{Finding, Level};

pub(super) fn read(launch: &mut Launch, manifest: &Value) -> Result<(), Finding> {
    launch.kind = "pod manifest";
    let pod = manifest.pointer("/spec/template/spec").unwrap_or_else(|| &manifest["spec"]);
    let containers = || items(&pod["containers"]);
    let by_image = || containers().find(|container| text(&container["image"]).contains("etcd"));
    let container = containers().find(|container| container["name"] == "etcd").or_else(by_image).ok_or_else(|| {
        let message = format!("this {} has no etcd container", text(&manifest["kind"]));
        Level::Error.finding(message).hint("with kubeadm, pass /etc/kubernetes/manifests/etcd.yaml")
    })?;
    if container.get("envFrom").is_some() {
        return Err(unknown("the container's variables come from envFrom"));
    }
    launch.memory_limit = size::parse(text(&container["resources"]["limits"]["memory"]));
    launch.working_directory = container["workingDir"].as_str().unwrap_or("/").into();
    for mount in items(&container["volumeMounts"]) {
        let volume = items(&pod["volumes"]).find(|volume| volume["name"] == mount["name"]);
        if let Some(host) = volume.and_then(|volume| volume["hostPath"]["path"].as_str()) {
            launch.mounts.insert(text(&mount["mountPath"]).into(), [host, text(&mount["subPath"])].iter().collect());
        }
    }
    for variable in items(&container["env"]) {
        let name = text(&variable["name"]);
        if variable.get("valueFrom").is_none() {
            launch.variables.insert(name.to_owned(), expand(launch, &variable["value"]));
        } else if name.starts_with("ETCD_") || container.to_string().contains(&format!("$({name})")) {
            return Err(unknown(format!("the value of {name} comes from valueFrom")));
        }
    }
    let words = items(&container["command"]).chain(items(&container["args"]));
    let words: Vec<_> = words.map(|word| expand(launch, word)).collect();
    if words.is_empty() { Ok(()) } else { launch.set_command(words) }
}

fn expand(launch: &Launch, word: &Value) -> String {
    substitute(text(word), ("$(", ')'), |name| launch.variables.get(name).map(String::as_str))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
