package alerts

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"time"

	"github.com/prometheus/common/model"
	"sigs.k8s.io/yaml"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/process"
)

// interval is the scrape and rule evaluation interval.
const interval = time.Second

// prometheus is a real Prometheus server. It runs as a process.Member, which gives it a port and a log and kills it
// when the drill exits.
type prometheus struct {
	*process.Member
	job string
}

// rule is an alerting rule as returned by the Prometheus API.
type rule struct {
	Name, Health, LastError string
	Alerts                  []struct {
		State  string
		Labels map[string]string
	}
	file string
}

type object = map[string]any

// startPrometheus uses the scrape job from the sample configuration, so the rules must work with that job.
func startPrometheus(config Config, dir string, targets []string, authority *certificates.Authority) (*prometheus, error) {
	text, err := os.ReadFile(filepath.Join(config.Shipped, "prometheus.yml"))
	if err != nil {
		return nil, err
	}
	var sample struct {
		Jobs []object `json:"scrape_configs"`
	}
	if err := yaml.Unmarshal(text, &sample); err != nil {
		return nil, err
	}
	if len(sample.Jobs) != 1 {
		return nil, errors.New("the sample configuration must have one job")
	}
	job := sample.Jobs[0]
	trusted, certificate, key := authority.Files()
	job["static_configs"] = []object{{"targets": targets}}
	job["scheme"], job["tls_config"] = "https", object{"ca_file": trusted, "cert_file": certificate, "key_file": key}
	// Most series are zeros for services that the load never calls. Scraping them at this interval would saturate a
	// CPU.
	job["metric_relabel_configs"] = []object{{"source_labels": []string{"grpc_service"}, "regex": "|etcdserverpb.KV", "action": "keep"}}
	text, err = yaml.Marshal(object{
		"global":         object{"scrape_interval": interval.String(), "evaluation_interval": interval.String()},
		"rule_files":     []string{filepath.Join(config.Dir, "*.yml")},
		"scrape_configs": sample.Jobs,
	})
	if err != nil {
		return nil, err
	}
	path := filepath.Join(dir, "prometheus.yml")
	if err := os.WriteFile(path, text, 0o600); err != nil {
		return nil, err
	}
	p := &prometheus{process.New("prometheus", "prometheus", filepath.Join(dir, "prometheus")), fmt.Sprint(job["job_name"])}
	p.Words = func(m *process.Member, _ []string) ([]string, error) {
		return []string{"--config.file", path, "--storage.tsdb.path", m.DataDir(), "--web.listen-address", m.Addr()}, nil
	}
	return p, p.Launch()
}

func (p *prometheus) getJSON(path string, data any) error {
	code, body, err := p.Get("/api/v1/" + path)
	if err != nil {
		return err
	}
	if code != http.StatusOK {
		return fmt.Errorf("prometheus returned %d %s", code, body)
	}
	return json.Unmarshal([]byte(body), &struct{ Data any }{data})
}

// hasData fails unless the query returns a finite number. The quantile of an empty histogram is a series, but NaN.
func (p *prometheus) hasData(query string) error {
	var data struct{ Result model.Vector }
	if err := p.getJSON("query?query="+url.QueryEscape("("+query+") > -Inf < +Inf"), &data); err != nil {
		return err
	}
	if len(data.Result) == 0 {
		return fmt.Errorf("no data for %s", query)
	}
	return nil
}

// rules returns all rules, and fails if any could not be evaluated.
func (p *prometheus) rules() ([]rule, error) {
	var data struct {
		Groups []struct {
			File  string
			Rules []rule
		}
	}
	if err := p.getJSON("rules", &data); err != nil {
		return nil, err
	}
	var all []rule
	for _, group := range data.Groups {
		for _, rule := range group.Rules {
			if rule.Health != "ok" {
				return nil, fmt.Errorf("rule %s has health %s: %s", rule.Name, rule.Health, rule.LastError)
			}
			rule.file = filepath.Base(group.File)
			all = append(all, rule)
		}
	}
	return all, nil
}
