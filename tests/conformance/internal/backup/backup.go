// Package backup drills continuous backup against real storage servers. Three members run under load while the uploader
// is killed repeatedly. Then all data directories are deleted, and the cluster is restored from the archive.
package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
)

// Options select one run of the drill.
type Options struct {
	// Storage is s3, https, immutable or azurite.
	Storage string
	Kills   int
	// Previous is an earlier release that the members start with, if set. Each kill then upgrades one.
	Previous string
}

var (
	backupRevision   = regexp.MustCompile(`(?m)^etcd_backup_revision (\d+)$`)
	backupFailures   = regexp.MustCompile(`(?m)^etcd_backup_failures_total (\d+)$`)
	restoredRevision = regexp.MustCompile(`read revision (\d+)`)
)

// write is an acknowledged put. Its value is derived from its key.
type write struct {
	key      string
	revision int64
	at       time.Time
}

func (w write) value() string { return strings.Repeat(w.key, 20) }

type drill struct {
	*ensemble.Cluster
	Options
	url      string
	detcdutl string
	client   *clientv3.Client
	// writes belongs to the load while that runs.
	writes []write
	// reported is the last revision that a leader reported as backed up.
	reported int64
}

// Run runs the drill in dir.
func Run(ctx context.Context, binaries pair.Binaries, dir string, options Options) (err error) {
	current := binaries.Detcd
	d := drill{Options: options, url: "s3://archive/drill", detcdutl: filepath.Join(filepath.Dir(current), "detcdutl")}
	binaries.Detcd = filepath.Join(dir, "detcd")
	if err := errors.Join(os.MkdirAll(dir, 0o700), link(cmp.Or(d.Previous, current), binaries.Detcd)); err != nil {
		return err
	}
	start := StartS3
	if d.Storage == "azurite" {
		start, d.url = startAzurite, "az://archive/drill"
	}
	stop, err := start(ctx, dir)
	if err != nil {
		return err
	}
	defer stop()
	var gateway *gateway
	if d.Storage == "https" || d.Storage == "immutable" {
		if gateway, err = startGateway(dir, d.Storage == "immutable"); err != nil {
			return err
		}
		defer gateway.Close()
	}
	flags := []string{"--backup-url=" + d.url, "--backup-snapshot-interval=8s", "--backup-retention-count=3"}
	if d.Cluster, err = ensemble.Found(binaries, "ddd", filepath.Join(dir, "cluster"), flags...); err != nil {
		return err
	}
	defer d.End()
	if err := link(current, binaries.Detcd); err != nil {
		return err
	}
	if d.client, err = clientv3.New(clientv3.Config{Endpoints: d.KeepAddresses(), Logger: zap.NewNop()}); err != nil {
		return err
	}
	defer d.client.Close()
	if err := d.destroy(ctx, d.Kills); err != nil {
		return err
	}
	if err := d.checkArchive(); err != nil {
		return err
	}
	if gateway != nil {
		gateway.interruptNextRestore(5 * time.Second)
		defer func() { err = errors.Join(err, gateway.check()) }()
	}
	revision, err := d.restore()
	if err != nil {
		return err
	}
	if err := errors.Join(d.checkWrites(ctx, revision), d.Agree(ctx)); err != nil {
		return err
	}
	return d.stopAll(ctx)
}

func link(target, name string) error {
	target, err := filepath.Abs(target)
	return errors.Join(err, os.RemoveAll(name), os.Symlink(target, name))
}

// stopAll takes enough snapshots for some to expire, and stops all members at once. No write may be missing.
func (d *drill) stopAll(ctx context.Context) error {
	var revision int64
	for round := range 5 {
		command := exec.Command(filepath.Join(filepath.Dir(d.detcdutl), "detcdctl"), "backup", "snapshot", "--endpoints", d.client.Endpoints()[round%3])
		if out, err := command.CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w\n%s", command, err, out)
		}
		response, err := d.client.Put(ctx, "last", "")
		if err != nil {
			return err
		}
		revision = response.Header.Revision
	}
	for _, member := range d.Members {
		if _, metrics, err := member.Get("/metrics"); err != nil || number(backupFailures, metrics) > 0 {
			return errors.Join(err, fmt.Errorf("%s reports a failed backup", member.Place.Name))
		}
	}
	var stops sync.WaitGroup
	for _, member := range d.Members {
		stops.Go(func() { member.Stop() })
	}
	stops.Wait()
	if out, err := d.tool(nil, "verify", d.url); !strings.Contains(out, fmt.Sprintf("verified revision %d ", revision)) {
		return errors.Join(err, fmt.Errorf("after a graceful stop at revision %d: %s", revision, out))
	}
	return nil
}

// destroy kills the uploader repeatedly, and finally all members, under load.
func (d *drill) destroy(ctx context.Context, kills int) error {
	var load sync.WaitGroup
	defer load.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	load.Go(func() { d.load(ctx) })
	for kill := range kills + 1 {
		leader, err := d.awaitUpload(ctx)
		if err != nil {
			return err
		}
		if err := d.checkListing(); err != nil {
			return err
		}
		// Vary the position within the upload interval.
		time.Sleep(time.Duration(kill*1300%5100) * time.Millisecond)
		if kill == kills {
			break
		}
		leader.Kill()
		if err := leader.Restart(); err != nil {
			return err
		}
	}
	for _, member := range d.Members {
		member.Kill()
		if err := os.RemoveAll(member.DataDir()); err != nil {
			return err
		}
	}
	return nil
}

func (d *drill) load(ctx context.Context) {
	for i := 0; ctx.Err() == nil; i++ {
		w := write{key: fmt.Sprint("key/", i)}
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		if response, err := d.client.Put(attempt, w.key, w.value()); err == nil {
			w.revision, w.at = response.Header.Revision, time.Now()
			d.writes = append(d.writes, w)
		}
		cancel()
	}
}

// awaitUpload waits until the leader reports a later restore point than its predecessor did.
func (d *drill) awaitUpload(ctx context.Context) (leader *ensemble.Member, err error) {
	err = ensemble.Until(ctx, "an upload", func(ctx context.Context) (err error) {
		if leader, err = d.Leader(ctx); err != nil {
			return err
		}
		_, metrics, err := leader.Get("/metrics")
		if revision := number(backupRevision, metrics); revision > d.reported {
			d.reported = revision
			return nil
		}
		return errors.Join(err, fmt.Errorf("the backup is still at revision %d", d.reported))
	})
	return leader, err
}

func (d *drill) checkListing() error {
	list, err := d.tool(nil, "list", d.url)
	if err != nil || strings.Count(list, "timeline") != 1 || strings.Count(list, "snapshot") > 5 && d.Storage != "immutable" {
		return errors.Join(err, fmt.Errorf("expected one timeline, without expired snapshots:\n%s", list))
	}
	// The revisions just before the newest snapshot are uploaded with the next changes.
	for _, gap := range regexp.MustCompile(`gap .*\n *restorable +revisions (\d+) to (\d+)`).FindAllStringSubmatch(list, -1) {
		if gap[1] != gap[2] {
			return fmt.Errorf("a failover left a gap:\n%s", list)
		}
	}
	return nil
}

func (d *drill) checkArchive() error {
	if out, _ := d.tool([]string{"AWS_SECRET_ACCESS_KEY=wrong", "AZURE_STORAGE_ACCOUNT_KEY=d3Jvbmc="}, "list", d.url); !strings.Contains(out, "was denied") {
		return fmt.Errorf("with wrong credentials: %s", out)
	}
	if out, _ := d.tool(nil, "list", strings.Replace(d.url, "archive", "absent", 1)); !strings.Contains(out, "bucket or directory does not exist") {
		return fmt.Errorf("with a missing bucket: %s", out)
	}
	out, err := d.tool(nil, "verify", d.url, "--all", "--max-age=1h")
	fmt.Print(out)
	return err
}

// restore restores and starts all members, and returns the revision that was read from the archive.
func (d *drill) restore() (revision int64, err error) {
	for _, member := range d.Members {
		out, err := d.tool(nil, "restore", d.url, "--data-dir", member.DataDir(), "--name", member.Place.Name,
			"--initial-cluster", member.Place.Initial, "--initial-advertise-peer-urls", member.PeerURL())
		if err != nil {
			return 0, err
		}
		revision = number(restoredRevision, out)
	}
	var starts sync.WaitGroup
	failures := make([]error, len(d.Members))
	for i, member := range d.Members {
		starts.Go(func() { failures[i] = member.Restart() })
	}
	starts.Wait()
	return revision, errors.Join(failures...)
}

// checkWrites checks that the cluster has exactly the acknowledged writes up to the restored revision.
func (d *drill) checkWrites(ctx context.Context, revision int64) error {
	response, err := d.client.Get(ctx, "key/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	if revision < d.reported || response.Header.Revision < revision+1e9 {
		return fmt.Errorf("restored revision %d as %d, but %d was backed up", revision, response.Header.Revision, d.reported)
	}
	values := map[string]string{}
	for _, kv := range response.Kvs {
		values[string(kv.Key)] = string(kv.Value)
	}
	var lost time.Duration
	for _, w := range d.writes {
		if (values[w.key] == w.value()) != (w.revision <= revision) {
			return fmt.Errorf("%s of revision %d is %q after a restore to %d", w.key, w.revision, values[w.key], revision)
		}
		if w.revision > revision {
			lost = max(lost, d.writes[len(d.writes)-1].at.Sub(w.at))
		}
	}
	fmt.Printf("restored %d keys of %d acknowledged writes; the last %.1f s are missing\n", len(values), len(d.writes), lost.Seconds())
	return nil
}

func (d *drill) tool(env []string, args ...string) (string, error) {
	command := exec.Command(d.detcdutl, append([]string{"backup"}, args...)...)
	command.Env = append(os.Environ(), env...)
	out, err := command.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", command, err, out)
	}
	return string(out), err
}

// number returns the pattern's first group, or zero.
func number(pattern *regexp.Regexp, text string) (value int64) {
	if match := pattern.FindStringSubmatch(text); match != nil {
		value, _ = strconv.ParseInt(match[1], 10, 64)
	}
	return value
}
