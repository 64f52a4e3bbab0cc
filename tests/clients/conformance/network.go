package main

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"tenure.dev/tests/harness/proxy"
)

// setNetwork applies the `net` step of a scenario to a proxy. A phrase is `well`, `cut`
// (connections break, new ones work), `moved` (connections go silent, new ones work), `down`
// (connections are refused), or one or two of `requests` and `responses` with `held`, `lost` or
// `late N` (milliseconds), such as `requests held, responses late 800`.
func setNetwork(p *proxy.Proxy, phrase string) error {
	switch phrase {
	case "cut":
		p.ResetConnections()
		return nil
	case "moved":
		p.SilenceConnections()
		return nil
	case "down":
		p.Close()
		return nil
	}
	requests, responses, err := parseFaults(phrase)
	if err != nil {
		return err
	}
	p.Set(requests, responses)
	return p.Listen()
}

func parseFaults(phrase string) (requests, responses proxy.Faults, err error) {
	if phrase == "well" {
		return requests, responses, nil
	}
	for part := range strings.SplitSeq(phrase, ", ") {
		words := strings.Fields(part)
		if len(words) < 2 || (words[0] != "requests" && words[0] != "responses") {
			return requests, responses, fmt.Errorf("the network cannot be %q: use `well`, `cut`, `moved`, `down`, or `requests` or `responses` with `held`, `lost` or `late N`", phrase)
		}
		faults := &requests
		if words[0] == "responses" {
			faults = &responses
		}
		switch words[1] {
		case "held":
			faults.Hold = true
		case "lost":
			faults.Drop = true
		case "late":
			ms, err := strconv.Atoi(words[len(words)-1])
			if err != nil {
				return requests, responses, fmt.Errorf("%q does not say how many milliseconds late", part)
			}
			faults.Delay = time.Duration(ms) * time.Millisecond
		default:
			return requests, responses, fmt.Errorf("%q is none of `held`, `lost` and `late N`", words[1])
		}
	}
	return requests, responses, nil
}
