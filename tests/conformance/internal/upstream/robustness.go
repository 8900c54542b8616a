package upstream

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
)

// scenarios returns one round. They are subtests, which -test.list does not show. An exploratory scenario draws a new
// fault and configuration each time, so it is repeated, most often with three members.
func scenarios() []string {
	var names []string
	for _, size := range []int{1, 3, 3, 1, 3, 3} {
		for _, traffic := range []string{"EtcdHighTraffic", "EtcdTrafficDeleteLeases", "KubernetesHighTraffic", "KubernetesLowTraffic"} {
			names = append(names, fmt.Sprintf("Exploratory/%s/ClusterOfSize%d", traffic, size))
		}
	}
	for _, issue := range []int{13766, 14370, 14685, 15220, 15271, 17529, 17780, 18089, 19179, 20221} {
		names = append(names, fmt.Sprintf("Regression/Issue%d", issue))
	}
	return names
}

// Robustness runs scenarios of etcd's tests/robustness until `runs` of them have passed, or as many have not. It
// returns an error in the second case, and if any run fails.
func Robustness(ctx context.Context, config Config, runs int) error {
	names := slices.DeleteFunc(scenarios(), func(name string) bool { return !config.Only.MatchString(name) })
	if len(names) == 0 {
		return fmt.Errorf("no scenario matches %q; see tests/conformance/upstream-tests.md for their names", config.Only)
	}
	if err := prepare(ctx, config); err != nil {
		return err
	}
	if _, err := build(ctx, config, "robustness"); err != nil {
		return err
	}
	var (
		mu       sync.Mutex
		wg       sync.WaitGroup
		started  int
		verdicts = map[verdict]int{}
		faults   = map[string]int{}
	)
	for range config.Jobs {
		wg.Go(func() {
			mu.Lock()
			defer mu.Unlock()
			for verdicts[passed] < runs && verdicts[inconclusive]+verdicts[failed]+verdicts[invalid] < runs {
				number, name := started+1, names[started%len(names)]
				started++
				mu.Unlock()
				result := runScenario(ctx, config, number, name)
				mu.Lock()
				if ctx.Err() != nil {
					return
				}
				if verdicts[result.verdict]++; result.verdict == passed {
					faults[result.fault]++
				}
				fmt.Printf("run-%d %s %s\n", number, name, result)
			}
		})
	}
	wg.Wait()
	return errors.Join(summarize(verdicts, faults, runs), ctx.Err())
}

func summarize(verdicts map[verdict]int, faults map[string]int, runs int) error {
	withFailpoint := 0
	for _, fault := range slices.Sorted(maps.Keys(faults)) {
		fmt.Printf("%5d %s\n", faults[fault], fault)
		if strings.Contains(fault, "=") {
			withFailpoint += faults[fault]
		}
	}
	fmt.Printf("%d passed, %d of them with a failpoint\n", verdicts[passed], withFailpoint)
	for _, kind := range []verdict{inconclusive, failed, invalid} {
		fmt.Println(verdicts[kind], kind)
	}
	switch {
	case verdicts[failed]+verdicts[invalid] > 0:
		return errors.New("some runs failed; see tests/run-N.log and the report in tests/run-N")
	case verdicts[passed] < runs:
		return fmt.Errorf("only %d of %d runs passed; if the machine is overloaded, lower JOBS", verdicts[passed], runs)
	}
	return nil
}

// runScenario keeps the output in run-<number>.log. If the run fails or is not validated, it also keeps the suite's
// report, which has the members' data directories.
func runScenario(ctx context.Context, config Config, number int, name string) outcome {
	dir := filepath.Join(config.Dir, "tests", fmt.Sprint("run-", number))
	text, err := runIsolated(ctx, config, "robustness", dir, "-test.run=^TestRobustness"+name+"$")
	result := judge(text, err == nil || leftProcessRunning(text))
	err = os.WriteFile(dir+".log", fmt.Appendln(nil, text, err), 0o644)
	if result.verdict == passed || result.verdict == inconclusive && validated.MatchString(text) {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	if err != nil {
		fmt.Println(name, err)
	}
	return result
}
