package soak

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"
)

type usage struct{ memoryMiB, diskMiB, descriptors, threads int }

// slack is what a settled server may use beyond its usage before the first fault: full caches, the retained WAL
// segments, free pages, and idle connections and workers. It is constant, so a leak exceeds it in a long enough run.
var slack = usage{memoryMiB: 80, diskMiB: 96, descriptors: 40, threads: 16}

// statusField returns a number from /proc/PID/status, or zero.
func (s *server) statusField(name string) (value int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.pid.Load()))
	_, rest, _ := strings.Cut(string(status), name+":")
	_, _ = fmt.Sscan(rest, &value)
	return value
}

func (s *server) usage() (usage, error) {
	descriptors, listErr := os.ReadDir(fmt.Sprintf("/proc/%d/fd", s.pid.Load()))
	disk, err := s.volume.UsedBytes()
	return usage{s.statusField("RssAnon") >> 10, disk >> 20, len(descriptors), s.statusField("Threads")}, errors.Join(listErr, err)
}

// watchMemory fails where a cgroup with the member's limit would OOM-kill it.
func (r *run) watchMemory(s *server) {
	r.repeat(100*ms, time.Second, func(context.Context) {
		if used := s.statusField("RssAnon") >> 10; used > memoryLimitMiB && s.isCurrent && s != r.proxy {
			r.fail("memory: %s uses %d MiB of %d", s, used, memoryLimitMiB)
		}
	})
}

func (r *run) checkGrowth() {
	for _, s := range r.servers() {
		if !s.isCurrent {
			continue
		}
		r.eventually("growth of "+s.name, func(context.Context) error {
			// A member never deletes the files that it has set aside.
			removeErr := s.remove("member/*/*.broken*")
			now, err := s.usage()
			if err := errors.Join(removeErr, err); err != nil {
				return err
			}
			if s.baseline == (usage{}) {
				s.baseline = now
			}
			if old := s.baseline; now.memoryMiB > old.memoryMiB+slack.memoryMiB || now.diskMiB > old.diskMiB+slack.diskMiB ||
				now.descriptors > old.descriptors+slack.descriptors || now.threads > old.threads+slack.threads {
				return fmt.Errorf("it uses %+v, and began with %+v", now, old)
			}
			r.log("%s uses %+v", s, now)
			return nil
		})
	}
}
