package twin

import (
	"errors"
	"testing"
)

func TestSiteWithoutHostsAvoidsTheDefaultPortsAndRefusesToImpairLinks(t *testing.T) {
	site, err := OpenSite(t.TempDir(), Drivers{})
	if err != nil {
		t.Fatal(err)
	}
	defer site.Close()
	if site.clientPort == "2379" || site.peerPort == "2380" || site.clientPort == site.peerPort {
		t.Errorf("the ports are %s and %s", site.clientPort, site.peerPort)
	}
	for _, situation := range []Situation{
		{Cluster: three, Spells: []Spell{{Fault: Isolated}}},
		{Cluster: Cluster{Members: 3, RoundTrip: ms}},
		{Cluster: three, Clients: []Client{{BytesPerSecond: 1}}},
	} {
		if _, err := site.Play(t.Context(), situation, Server{}); !errors.Is(err, ErrNeedsHosts) {
			t.Errorf("%v: got %v", situation, err)
		}
	}
}
