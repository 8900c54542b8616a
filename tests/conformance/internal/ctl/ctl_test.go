package ctl

import (
	"strings"
	"testing"
)

func TestNormalizeMasksOnlyServerSpecificNumbers(t *testing.T) {
	a := normalize([]byte(`[{"Status":{"header":{"cluster_id":18446744073709551615,"raft_term":2},"dbSize":4096,"leader":7}}]`))
	b := normalize([]byte(`[{"Status":{"header":{"cluster_id":18446744073709551615,"raft_term":3},"dbSize":8192,"leader":7}}]`))
	if a != b {
		t.Errorf("%s\n%s", a, b)
	}
	if !strings.Contains(a, "18446744073709551615") {
		t.Errorf("an ID lost digits: %s", a)
	}
	if other := normalize([]byte(`[{"Status":{"header":{"cluster_id":18446744073709551615},"dbSize":8192,"leader":7}}]`)); other == a {
		t.Error("a missing term was not detected")
	}
	if normalize([]byte("\"RaftTerm\" : 2\n\"More\" : false\n")) != normalize([]byte("\"RaftTerm\" : 3\n\"More\" : false\n")) {
		t.Error("a term in `fields` output was not ignored")
	}
	if normalize([]byte("a\n1\n")) == normalize([]byte("a\n2\n")) {
		t.Error("a different value was not detected")
	}
}

func TestErrorLineDropsClientLogs(t *testing.T) {
	got := errorLine("{\"level\":\"warn\"}\nError: etcdserver: key is not provided\n")
	if got != "Error: etcdserver: key is not provided" {
		t.Errorf("%q", got)
	}
}
