package alerts

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
)

// checkDashboard verifies that the Grafana dashboard's queries return data, and returns the number of queries.
func (s *testEnv) checkDashboard(ctx context.Context, path string) (queries int, err error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct{ Expr string }
		}
	}
	if err := json.Unmarshal(text, &dashboard); err != nil {
		return 0, fmt.Errorf("%s: %w", path, err)
	}
	variables := strings.NewReplacer("$job", s.prometheus.job, "$__rate_interval", "1m")
	for _, panel := range dashboard.Panels {
		if !s.targetIsDetcd() && strings.HasSuffix(panel.Title, "(detcd only)") {
			continue
		}
		for _, query := range panel.Targets {
			if err := s.awaitData(ctx, variables.Replace(query.Expr)); err != nil {
				return 0, fmt.Errorf("panel %q: %w", panel.Title, err)
			}
			queries++
		}
	}
	if queries == 0 {
		return 0, fmt.Errorf("%s has no queries", path)
	}
	return queries, nil
}
