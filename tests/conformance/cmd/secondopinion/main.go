// Command secondopinion checks the simulator's histories for linearizability, using Porcupine and the independent model
// in package opinion.
//
//	secondopinion [-patience 20s] DIRECTORY...       no history may be contradicted
//	secondopinion -bugs [-patience 20s] DIRECTORY... in each directory at least one must be
//
// Its last line is `N accepted, C contradicted, U unknown`. A history is unknown if its search timed out. That is not a
// pass, and the run fails if more than a quarter are unknown.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"time"

	"detcd.io/conformance/internal/opinion"
)

func main() {
	timeout := flag.Duration("patience", 20*time.Second, "search timeout per history")
	injectedBugs := flag.Bool("bugs", false, "histories come from injected bugs: at least one per directory must be contradicted")
	flag.Parse()
	score := map[opinion.Verdict]int{}
	failed := flag.NArg() == 0
	for _, directory := range flag.Args() {
		counts, err := checkAll(directory, *timeout)
		if err != nil {
			fmt.Fprintln(os.Stderr, "secondopinion:", err)
			os.Exit(2)
		}
		for verdict, count := range counts {
			score[verdict] += count
		}
		if *injectedBugs && counts[opinion.Contradicted] == 0 {
			fmt.Printf("%s: injected bug not detected: no history is contradicted\n", directory)
			failed = true
		}
	}
	all := score[opinion.Accepted] + score[opinion.Contradicted] + score[opinion.Unknown]
	if !*injectedBugs {
		failed = failed || score[opinion.Contradicted] > 0 || 4*score[opinion.Unknown] > all
	}
	fmt.Printf("%d accepted, %d contradicted, %d unknown\n", score[opinion.Accepted], score[opinion.Contradicted], score[opinion.Unknown])
	if failed || all == 0 {
		os.Exit(1)
	}
}

// checkAll checks the histories in a directory, GOMAXPROCS at a time.
func checkAll(directory string, timeout time.Duration) (map[opinion.Verdict]int, error) {
	paths, err := filepath.Glob(filepath.Join(directory, "*.jsonl"))
	if err != nil {
		return nil, err
	}
	if len(paths) == 0 {
		return nil, fmt.Errorf("%s: no histories", directory)
	}
	var (
		mu     sync.Mutex
		counts = map[opinion.Verdict]int{}
		errs   error
		wg     sync.WaitGroup
	)
	slots := make(chan struct{}, runtime.GOMAXPROCS(0))
	for _, path := range paths {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			history, err := opinion.Read(path)
			verdict, begin := opinion.Unknown, time.Now()
			if err == nil {
				verdict = opinion.Judge(history, timeout)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				errs = errors.Join(errs, err)
				return
			}
			counts[verdict]++
			fmt.Printf("%s: %d operations, %s in %.1f s\n", path, len(history.Operations), verdict, time.Since(begin).Seconds())
		})
	}
	wg.Wait()
	return counts, errs
}
