package main

import (
	"flag"
	"fmt"
	"os/exec"
	"regexp"

	"go.etcd.io/etcd/server/v3/embed"
)

// unknownFlags returns the flags of etcd that are missing in the help of the subject.
func unknownFlags(etcd string) ([]string, error) {
	help, err := exec.Command(etcd, "--help").CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("%s --help: %w", etcd, err)
	}
	named := map[string]bool{}
	for _, found := range regexp.MustCompile(`--([a-z0-9-]+)`).FindAllStringSubmatch(string(help), -1) {
		named[found[1]] = true
	}
	all := flag.NewFlagSet("etcd", flag.ContinueOnError)
	embed.NewConfig().AddFlags(all)
	var unknown []string
	all.VisitAll(func(f *flag.Flag) {
		if !named[f.Name] {
			unknown = append(unknown, f.Name)
		}
	})
	return unknown, nil
}
