//! The `fields` output format: one `"Name" : value` line per field.

use std::fmt::Display;

use detcd_proto::etcdserverpb::ResponseHeader;
use detcd_proto::mvccpb::KeyValue;

use crate::text;

pub(crate) struct Fields {
    is_hex: bool,
    text: String,
}

impl Fields {
    pub(super) const fn new(is_hex: bool) -> Self {
        Self { is_hex, text: String::new() }
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.text.into()
    }

    pub(crate) fn line(&mut self, line: &str) {
        self.text.push_str(line);
        self.text.push('\n');
    }

    pub(crate) fn plain(&mut self, name: &str, value: impl Display) {
        self.line(&format!("\"{name}\" : {value}"));
    }

    pub(crate) fn quoted(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.plain(name, text::quoted(value));
    }

    /// Writes a member or cluster ID.
    pub(crate) fn id(&mut self, name: &str, id: u64) {
        self.plain(name, if self.is_hex { format!("{id:x}") } else { id.to_string() });
    }

    pub(crate) fn lease(&mut self, name: &str, id: i64) {
        self.plain(name, if self.is_hex { text::lease(id) } else { id.to_string() });
    }

    pub(crate) fn header(&mut self, header: Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.plain("Revision", header.revision);
        }
        self.plain("RaftTerm", header.raft_term);
    }

    pub(crate) fn key_value(&mut self, prefix: &str, kv: &KeyValue) {
        self.quoted(&format!("{prefix}Key"), &kv.key);
        self.plain(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.plain(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.plain(&format!("{prefix}Version"), kv.version);
        self.quoted(&format!("{prefix}Value"), &kv.value);
        self.lease(&format!("{prefix}Lease"), kv.lease);
    }
}
