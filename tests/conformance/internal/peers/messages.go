// Package peers generates and checks the traffic of etcd's peer protocol.
package peers

import (
	"bytes"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// sentMessage is a message from etcd's raft library, with its wire encoding.
type sentMessage struct {
	message *pb.Message
	bytes   []byte
}

// cluster runs etcd's raft library in memory. Messages from or to an isolated node are dropped.
type cluster struct {
	nodes    map[uint64]*raft.RawNode
	storages map[uint64]*raft.MemoryStorage
	isolated map[uint64]bool
	sent     []sentMessage
}

func newCluster(ids ...uint64) (*cluster, error) {
	c := &cluster{nodes: map[uint64]*raft.RawNode{}, storages: map[uint64]*raft.MemoryStorage{}, isolated: map[uint64]bool{}}
	for _, id := range ids {
		storage := raft.NewMemoryStorage()
		start := &pb.Snapshot{Metadata: &pb.SnapshotMetadata{
			Index: proto.Uint64(1), Term: proto.Uint64(1), ConfState: &pb.ConfState{Voters: ids},
		}}
		if err := storage.ApplySnapshot(start); err != nil {
			return nil, err
		}
		node, err := raft.NewRawNode(&raft.Config{
			ID: id, ElectionTick: 10, HeartbeatTick: 1, Storage: storage, MaxSizePerMsg: 1 << 20,
			MaxInflightMsgs: 512, CheckQuorum: true, PreVote: true, Logger: nopLogger{},
		})
		if err != nil {
			return nil, err
		}
		c.nodes[id], c.storages[id] = node, storage
	}
	return c, nil
}

// settle processes Ready batches until no node has any.
func (c *cluster) settle() error {
	for busy := true; busy; {
		busy = false
		for id := uint64(1); id <= uint64(len(c.nodes)); id++ {
			for c.nodes[id].HasReady() {
				busy = true
				if err := c.processReady(id); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func (c *cluster) processReady(id uint64) error {
	node, storage := c.nodes[id], c.storages[id]
	ready := node.Ready()
	if ready.HardState != nil && !raft.IsEmptyHardState(ready.HardState) {
		if err := storage.SetHardState(ready.HardState); err != nil {
			return err
		}
	}
	if ready.Snapshot != nil && !raft.IsEmptySnap(ready.Snapshot) {
		if err := storage.ApplySnapshot(ready.Snapshot); err != nil {
			return err
		}
	}
	if err := storage.Append(ready.Entries); err != nil {
		return err
	}
	for _, entry := range ready.CommittedEntries {
		if entry.GetType() != pb.EntryConfChange {
			continue
		}
		var change pb.ConfChange
		if err := proto.Unmarshal(entry.GetData(), &change); err != nil {
			return err
		}
		node.ApplyConfChange(&change)
	}
	messages := ready.Messages
	node.Advance(ready)
	for _, message := range messages {
		text, err := proto.Marshal(message)
		if err != nil {
			return err
		}
		c.sent = append(c.sent, sentMessage{message, text})
		if c.isolated[message.GetFrom()] || c.isolated[message.GetTo()] {
			continue
		}
		var arrived pb.Message
		if err := proto.Unmarshal(text, &arrived); err != nil {
			return err
		}
		// Step errors, such as a dropped proposal, are not transport failures.
		_ = c.nodes[message.GetTo()].Step(&arrived)
		if message.GetType() == pb.MsgSnap {
			node.ReportSnapshot(message.GetTo(), raft.SnapshotFinish)
		}
	}
	return nil
}

func (c *cluster) tick(id uint64, times int) error {
	for range times {
		c.nodes[id].Tick()
		if err := c.settle(); err != nil {
			return err
		}
	}
	return nil
}

// generateMessages drives three nodes through every message type that etcd members send.
func generateMessages() ([]sentMessage, error) {
	c, err := newCluster(1, 2, 3)
	if err != nil {
		return nil, err
	}
	change := func(kind pb.ConfChangeType, node uint64, context string) *pb.ConfChange {
		return &pb.ConfChange{Type: kind.Enum(), NodeId: new(node), Id: proto.Uint64(77), Context: []byte(context)}
	}
	steps := []func() error{
		func() error { return c.nodes[1].Campaign() },
		func() error { return c.nodes[1].Propose([]byte("first")) },
		func() error { return c.nodes[2].Propose([]byte("passed on")) },
		func() error { return c.nodes[1].Propose(bytes.Repeat([]byte("long"), 500)) },
		func() error { c.nodes[1].ReadIndex([]byte{0, 0, 0, 0, 0, 0, 0, 1}); return nil },
		func() error { c.nodes[2].ReadIndex([]byte{1, 2, 3, 4, 5, 6, 7, 8}); return nil },
		func() error { return c.tick(1, 1) },
		// A configuration change, proposed by a follower.
		func() error {
			return c.nodes[3].ProposeConfChange(change(pb.ConfChangeUpdateNode, 3, `{"id":3,"peerURLs":["http://h:1"]}`))
		},
		func() error { return c.tick(1, 2) },
		// Node 3 falls behind, but not far enough to need a snapshot.
		func() error { c.isolated[3] = true; return c.nodes[1].Propose([]byte("missed")) },
		func() error { return c.nodes[1].Propose([]byte("missed too")) },
		func() error { c.nodes[1].ReportUnreachable(3); c.isolated[3] = false; return c.tick(1, 2) },
		// It campaigns while behind and is rejected, first in pre-vote and then by the leader lease.
		func() error { c.isolated[3] = true; return c.nodes[1].Propose([]byte("missed again")) },
		func() error { return c.tick(3, 25) },
		func() error { c.isolated[3] = false; return c.tick(1, 3) },
		func() error { c.nodes[2].ReportUnreachable(1); c.nodes[1].TransferLeader(2); return nil },
		func() error { return c.tick(2, 2) },
		// It falls so far behind that the entries it needs are compacted.
		func() error { c.isolated[3] = true; return c.nodes[2].Propose([]byte("lost")) },
		func() error { return c.nodes[2].Propose([]byte("lost too")) },
		func() error { return c.compact(2) },
		func() error { c.nodes[2].ReportUnreachable(3); c.isolated[3] = false; return c.tick(2, 4) },
		func() error { return c.nodes[2].Propose([]byte("after the snapshot")) },
		// A deposed leader learns of the newer term.
		func() error { c.isolated[2] = true; return c.nodes[2].Propose([]byte("alone")) },
		func() error { return c.tick(1, 40) },
		func() error { c.isolated[2] = false; return c.tick(2, 1) },
		func() error { return c.tick(1, 3) },
		func() error { return c.tick(3, 3) },
		// All nodes are isolated for a while. Then a lagging one starts a pre-vote and is rejected for its stale log.
		func() error {
			c.isolated = map[uint64]bool{1: true, 2: true, 3: true}
			return c.nodes[2].Propose([]byte("only for the second"))
		},
		func() error { return errors.Join(c.tick(1, 30), c.tick(2, 30), c.tick(3, 30)) },
		func() error { c.isolated = map[uint64]bool{}; return c.tick(3, 25) },
		func() error {
			return c.nodes[1].Step(&pb.Message{
				Type: pb.MsgVote.Enum(), From: proto.Uint64(2), To: proto.Uint64(1),
				Term: new(c.nodes[1].Status().GetTerm() + 1), LogTerm: proto.Uint64(1), Index: proto.Uint64(1),
				Context: []byte("CampaignTransfer"),
			})
		},
	}
	for i, step := range steps {
		if err := step(); err != nil {
			return nil, fmt.Errorf("step %d: %w", i, err)
		}
		if err := c.settle(); err != nil {
			return nil, fmt.Errorf("after step %d: %w", i, err)
		}
	}
	return c.sent, nil
}

func (c *cluster) compact(id uint64) error {
	storage, applied := c.storages[id], c.nodes[id].Status().Applied
	data := []byte(`{"Root":{}}`)
	if _, err := storage.CreateSnapshot(applied, &pb.ConfState{Voters: []uint64{1, 2, 3}, AutoLeave: new(false)}, data); err != nil {
		return err
	}
	return storage.Compact(applied)
}

// nopLogger discards log output, but panics on Fatal and Panic, which would terminate a member.
type nopLogger struct{}

func (nopLogger) Debug(...any)            {}
func (nopLogger) Debugf(string, ...any)   {}
func (nopLogger) Info(...any)             {}
func (nopLogger) Infof(string, ...any)    {}
func (nopLogger) Warning(...any)          {}
func (nopLogger) Warningf(string, ...any) {}
func (nopLogger) Error(...any)            {}
func (nopLogger) Errorf(string, ...any)   {}

func (nopLogger) Fatal(v ...any)                 { panic(fmt.Sprint(v...)) }
func (nopLogger) Fatalf(format string, v ...any) { panic(fmt.Sprintf(format, v...)) }
func (nopLogger) Panic(v ...any)                 { panic(fmt.Sprint(v...)) }
func (nopLogger) Panicf(format string, v ...any) { panic(fmt.Sprintf(format, v...)) }
