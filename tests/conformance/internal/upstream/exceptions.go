package upstream

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Exceptions are the tests and subtests that are not run, by names such as e2e/TestA or e2e/TestA/subtest.
type Exceptions []string

var listed = regexp.MustCompile("`((?:e2e|common)/Test[^`]+)`")

// ParseExceptions reads the tables of the documentation page, so that every exception has a documented reason.
func ParseExceptions(page string) Exceptions {
	var names Exceptions
	for line := range strings.Lines(page) {
		if strings.HasPrefix(line, "|") {
			for _, match := range listed.FindAllStringSubmatch(line, -1) {
				names = append(names, match[1])
			}
		}
	}
	return names
}

func (e Exceptions) has(t test) bool { return slices.Contains(e, t.String()) }

// subtests returns the -test.skip pattern for a test's listed subtests.
func (e Exceptions) subtests(t test) string {
	var patterns []string
	for _, name := range e {
		if subtest, found := strings.CutPrefix(name, t.String()+"/"); found {
			patterns = append(patterns, "^"+t.name+"$/^"+strings.ReplaceAll(regexp.QuoteMeta(subtest), `\*`, ".*")+"$")
		}
	}
	return strings.Join(patterns, "|")
}

func (e Exceptions) allExist(tests []test) error {
	for _, name := range e {
		if !slices.ContainsFunc(tests, func(t test) bool { return strings.HasPrefix(name+"/", t.String()+"/") }) {
			return fmt.Errorf("the documentation lists the unknown test %s", name)
		}
	}
	return nil
}
