package recipes

import (
	"bytes"
	"errors"
	"os"
	"regexp"
	"testing"
)

func TestPageShowsTheCheckedCode(t *testing.T) {
	page, pageErr := os.ReadFile("../../../../docs/recipes.md")
	source, err := os.ReadFile("recipes.go")
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(page, -1)
	if err = errors.Join(pageErr, err); err != nil || len(blocks) == 0 {
		t.Fatal("found no code:", err)
	}
	for _, block := range blocks {
		if !bytes.Contains(source, block[1]) {
			t.Errorf("recipes.go lacks:\n%s", block[1])
		}
	}
}
