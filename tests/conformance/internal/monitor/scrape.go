package monitor

import (
	"fmt"
	"math"
	"slices"
	"strings"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"detcd.io/conformance/internal/process"
)

// scrape is one member's /metrics output, keyed by family name.
type scrape map[string]*dto.MetricFamily

func scrapeOf(member *process.Member) (scrape, error) {
	code, body, err := member.Get("/metrics")
	if err != nil {
		return nil, err
	}
	if code != 200 {
		return nil, fmt.Errorf("/metrics returned status %d", code)
	}
	parser := expfmt.NewTextParser(model.LegacyValidation)
	return parser.TextToMetricFamilies(strings.NewReader(body))
}

// shape describes what a dashboard relies on: the type, label names and bucket bounds.
func shape(family *dto.MetricFamily) string {
	var names []string
	var bounds []string
	for _, metric := range family.Metric {
		for _, label := range metric.Label {
			if !slices.Contains(names, label.GetName()) {
				names = append(names, label.GetName())
			}
		}
		for _, bucket := range metric.GetHistogram().GetBucket() {
			if bound := fmt.Sprint(bucket.GetUpperBound()); !slices.Contains(bounds, bound) {
				bounds = append(bounds, bound)
			}
		}
	}
	slices.Sort(names)
	return fmt.Sprintf("%v, labels %v, buckets %v", family.GetType(), names, bounds)
}

// values returns the value of each counter or gauge series, or the count of each histogram. It omits series that are
// zero, because only one of the servers may export them.
func values(family *dto.MetricFamily) map[string]float64 {
	out := map[string]float64{}
	for _, metric := range family.GetMetric() {
		var labels []string
		for _, label := range metric.Label {
			labels = append(labels, fmt.Sprintf("%s=%q", label.GetName(), label.GetValue()))
		}
		slices.Sort(labels)
		value := metric.GetCounter().GetValue() + metric.GetGauge().GetValue() + float64(metric.GetHistogram().GetSampleCount())
		if value != 0 {
			out[strings.Join(labels, ",")] = value
		}
	}
	return out
}

// change returns the delta of each series between two scrapes.
func change(before, after *dto.MetricFamily) map[string]float64 {
	out := values(after)
	for series, previous := range values(before) {
		if out[series] -= previous; out[series] == 0 {
			delete(out, series)
		}
	}
	return out
}

func text(series map[string]float64) string {
	var lines []string
	for labels, value := range series {
		lines = append(lines, fmt.Sprintf("{%s} %v", labels, value))
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// sameMagnitude reports whether two sizes could describe the same store.
func sameMagnitude(one, other float64) bool {
	return one > 0 && other > 0 && math.Abs(math.Log10(one/other)) < 1.5
}
