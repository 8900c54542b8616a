package soak

import (
	"maps"
	"os"
	"os/exec"
	"strings"
	"testing"
)

func TestFaultsAreSeparatedByCommasOrSpaces(t *testing.T) {
	for _, list := range []string{"kill,pause", "Kill pause", " kill, pause,"} {
		selected, err := selectFaults(list, false)
		if err != nil || len(selected) != 2 || selected[0].name != "kill" || selected[1].name != "pause" {
			t.Errorf("%q selects %d faults: %v", list, len(selected), err)
		}
	}
}

func TestSummaryHasSelectedFaultsThatWereNotInjected(t *testing.T) {
	selected, _ := selectFaults("kill,pause", false)
	r := &run{counts: initialCounts(selected)}
	r.count(selected[0].counter())
	if want := map[string]int{"faults: kill": 1, "faults: pause": 0}; !maps.Equal(r.currentCounts(), want) {
		t.Errorf("got %v, want %v", r.currentCounts(), want)
	}
}

func TestWrongSetupIsRefusedBeforeAnyFileExists(t *testing.T) {
	t.Setenv("PATH", "")
	for cause, options := range map[string]Options{
		"a mixed cluster has no fault": {Faults: "damage", Previous: "detcd"},
		"must not be negative":         {Duration: -1},
		"number of leases":             {Leases: -1},
		"needs SeaweedFS":              {},
	} {
		dir := t.TempDir()
		err := Run(t.Context(), options, dir)
		if files, _ := os.ReadDir(dir); err == nil || !strings.Contains(err.Error(), cause) || len(files) > 0 {
			t.Errorf("got %v and %d files, want %q", err, len(files), cause)
		}
	}
}

func TestMixedClusterRunsAReleaseBuildOfThePreviousRevision(t *testing.T) {
	commands, err := exec.Command("make", "--dry-run", "-C", "../../../..", "soak", "MIXED=1", "PREVIOUS=HEAD").CombinedOutput()
	for _, want := range []string{"/previous release\n", `/previous/release/detcd"`} {
		if err != nil || !strings.Contains(string(commands), want) {
			t.Errorf("got %v, and no %q in\n%s", err, want, commands)
		}
	}
}
