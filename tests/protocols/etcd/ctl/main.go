// Command ctl runs the unmodified etcdctl against the real etcd and against a subject, and compares
// the outputs and exit codes.
//
// Addresses, ids of clusters, members and leases, terms, sizes and times are hidden before the
// comparison. Everything else must be equal, including error texts. The table notServed lists
// commands that the subject may refuse.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"

	"tenure.dev/tests/harness/launch"
)

// step is one call of etcdctl. In its arguments, {lease} and {member} are the lease and the member
// that were last added on that side, {addr} is its address, and {scratch} a directory.
type step struct {
	args string
	// utl calls etcdutl, which works on files.
	utl   bool
	stdin string
	// The command never ends by itself: end it after this many lines.
	lines int
	// beside is a command that runs as soon as the main command is watching.
	beside string
	// Compare only the exit code and the names of the fields, because the values differ between
	// servers.
	loose bool
}

type script struct {
	name  string
	steps []step
}

var scripts = []script{
	{"put-get-del", []step{
		{args: "put k one"}, {args: "put k two --prev-kv"}, {args: "put k", stdin: "from input"}, {args: "get k"}, {args: "get k --print-value-only"},
		{args: "get k -w json"}, {args: "get k -w fields"}, {args: "get k -w simple --hex"}, {args: "get absent"}, {args: "get absent -w json"},
		{args: "get k --rev 2"}, {args: "get k --rev 99999"}, {args: "put a 1"}, {args: "put b 2"}, {args: "put c 3"},
		{args: "get a c"}, {args: "get b --from-key"}, {args: "get --prefix= "}, {args: "get k --prefix --keys-only"}, {args: "get a --from-key --limit 2 -w json"},
		{args: "get a --from-key --order DESCEND --sort-by MODIFY"}, {args: "get a --from-key --count-only -w fields"}, {args: "get a --consistency s"},
		{args: "put k --ignore-value --prev-kv"}, {args: "put nothing --ignore-value"}, {args: "put k v --lease 1234"},
		{args: "del a --prev-kv"}, {args: "del a"}, {args: "del b --from-key --prev-kv"}, {args: "get a --from-key --count-only -w fields"},
	}},
	{"members", []step{
		{args: "member add n9 --peer-urls http://127.0.0.1:9 --learner", loose: true}, {args: "member list", loose: true},
		{args: "member update {member} --peer-urls http://127.0.0.1:10"}, {args: "member promote {member}"}, {args: "member promote 1"},
		{args: "member remove {member}"}, {args: "member remove 1"}, {args: "member remove xyz"}, {args: "member list", loose: true},
	}},
	{"users", []step{
		{args: "auth status"}, {args: "auth enable"}, {args: "user add root:first"}, {args: "user add anna --interactive=false", stdin: "pw\n"},
		{args: "user add ben --no-password"}, {args: "user add anna:again"}, {args: "user list"},
		{args: "role add reader"}, {args: "role add reader"}, {args: "role grant-permission reader read k"}, {args: "role grant-permission reader readwrite a c"},
		{args: "role grant-permission reader write --prefix p/"}, {args: "role grant-permission reader read --from-key z"},
		{args: "role grant-permission reader nonsense k"}, {args: "role grant-permission nobody read k"},
		{args: "role get reader"}, {args: "role get reader -w json"}, {args: "role list"}, {args: "role get nobody"},
		{args: "user grant-role anna reader"}, {args: "user grant-role anna nobody"}, {args: "user get anna"}, {args: "user get anna --detail"}, {args: "user get nobody"},
		{args: "put k v"}, {args: "auth enable"}, {args: "get k"}, {args: "get k --user root:first"}, {args: "get k --user root:wrong"},
		{args: "auth status --user root:first"}, {args: "get k --user anna:pw"}, {args: "put k w --user anna:pw"}, {args: "put b w --user anna:pw"},
		{args: "get a d --user anna:pw"}, {args: "put p/1 w --user anna:pw"}, {args: "get p/1 --user anna:pw"}, {args: "watch p/1 --user anna:pw", lines: 1},
		{args: "txn --user anna:pw", stdin: "\nget k\nput p/2 x\n\n\n"}, {args: "txn --user anna:pw", stdin: "\nput k x\n\n\n"},
		{args: "user list --user anna:pw"}, {args: "user get anna --user anna:pw"}, {args: "user get ben --user anna:pw"}, {args: "role get reader --user anna:pw"},
		{args: "lease grant 300 --user anna:pw"}, {args: "put b leased --lease {lease} --user anna:pw"}, {args: "lease revoke {lease} --user anna:pw"},
		{args: "compaction 1 --user anna:pw"}, {args: "auth disable --user anna:pw"}, {args: "endpoint health --user anna:pw"}, {args: "endpoint status --user anna:pw", loose: true},
		{args: "member list --user anna:pw", loose: true}, {args: "lock p/lock --user anna:pw -- echo inside"}, {args: "elect p/office me --user anna:pw", lines: 2},
		{args: "user passwd anna --interactive=false --user root:first", stdin: "new\n"}, {args: "get k --user anna:pw"}, {args: "get k --user anna:new"},
		{args: "role revoke-permission reader k --user root:first"}, {args: "role revoke-permission reader k --user root:first"}, {args: "get k --user anna:new"},
		{args: "user revoke-role anna reader --user root:first"}, {args: "user revoke-role anna reader --user root:first"}, {args: "put b w --user anna:new"},
		{args: "user delete root --user root:first"}, {args: "role delete root --user root:first"}, {args: "role delete reader --user root:first"}, {args: "role delete reader --user root:first"},
		{args: "user delete anna --user root:first"}, {args: "user delete anna --user root:first"}, {args: "auth disable --user root:first"}, {args: "get k"}, {args: "auth status"},
	}},
	{"snapshots", []step{
		{args: "put s 1"}, {args: "put s 2"}, {args: "del s"}, {args: "put t 3"},
		{args: "snapshot save {scratch}/db"}, {args: "snapshot save {scratch}/no/directory/db"},
		{args: "snapshot status {scratch}/db -w json", utl: true, loose: true},
		{args: "snapshot restore {scratch}/db --data-dir {scratch}/restored", utl: true}, {args: "snapshot restore {scratch}/db --data-dir {scratch}/restored", utl: true},
		{args: "defrag --data-dir {scratch}/restored", utl: true}, {args: "migrate --data-dir {scratch}/restored --target-version 3.6", utl: true},
		{args: "hashkv {scratch}/db", utl: true, loose: true}, // modifies the file, which then no longer matches its hash
		{args: "version", utl: true},
	}},
	{"txn", []step{
		{args: "put t 1"},
		{args: "txn", stdin: "value(\"t\") = \"1\"\n\nput t 2\nget t\n\nget t\n\n"},
		{args: "txn -w json", stdin: "value(\"t\") = \"1\"\n\nput t 3\n\nget t\ndel nothing\n\n"},
		{args: "txn", stdin: "mod(\"t\") > \"0\"\nver(\"t\") < \"9\"\ncreate(\"t\") != \"0\"\n\ndel t\n\n\n"},
		{args: "txn", stdin: "\nput d 1\nput d 2\n\n\n"},
		{args: "get t -w json"},
	}},
	{"watch", []step{
		{args: "put w 1"},
		{args: "watch w", beside: "put w 2", lines: 3},
		{args: "watch w --prev-kv -w json", beside: "put w 3", lines: 1},
		{args: "watch w --prefix --rev 1", lines: 3},
		{args: "watch w --progress-notify", beside: "del w", lines: 2},
		{args: "watch w -- echo seen", beside: "put w 4", lines: 4},
	}},
	{"lease", []step{
		{args: "lease grant 300"}, {args: "put l v --lease {lease}"}, {args: "get l"}, {args: "lease timetolive {lease} --keys"},
		{args: "lease list"}, {args: "lease keep-alive {lease} --once"}, {args: "lease revoke {lease}"}, {args: "lease revoke {lease}"},
		{args: "lease timetolive {lease}"}, {args: "lease keep-alive {lease} --once"}, {args: "get l"}, {args: "lease grant 0"}, {args: "lease grant 9000000001"},
	}},
	{"lock-and-elect", []step{
		{args: "lock name -- echo inside"}, {args: "lock name --ttl 600 -- false"}, {args: "lock name", lines: 1},
		{args: "elect office me", lines: 2}, {args: "elect -l office", beside: "elect office other", lines: 2},
		{args: "get name --prefix"}, {args: "get office --prefix"}, // no keys remain; the revision depends on the timing of the interrupts
	}},
	{"compaction", []step{
		{args: "put c 1"}, {args: "put c 2"}, {args: "compaction 99999"}, {args: "compaction 3"}, {args: "compaction 3"}, {args: "compaction 4 --physical"},
		{args: "get c --rev 2"}, {args: "watch c --rev 2", lines: 1},
	}},
	{"cluster", []step{
		{args: "member list", loose: true}, {args: "member list -w json", loose: true}, {args: "member list -w table", loose: true},
		{args: "endpoint status -w json", loose: true}, {args: "endpoint status -w fields", loose: true}, {args: "endpoint status --cluster -w json", loose: true},
		{args: "endpoint health"}, {args: "endpoint health --cluster"}, {args: "version"},
	}},
	{"bad-calls", []step{
		{args: "get"}, {args: "put"}, {args: "nope"}, {args: "get x --rev abc"}, {args: "lease revoke xyz"}, {args: "del"},
	}},
}

// notServed lists commands that the subject may refuse. A command passes if the subject behaves
// like the reference, or if its output matches the expectation. Move a command to the scripts above
// when it works.
var notServed = []struct {
	args, expectation, reason string
}{
	{"endpoint hashkv", `Unimplemented|unimplemented|unknown (service|method)`, "the hash is over etcd's own stored bytes"},
	{"alarm list", `Unimplemented|unimplemented|unknown (service|method)`, "no alarms yet: quota steps come with the operating work"},
	{"alarm disarm", `Unimplemented|unimplemented|unknown (service|method)`, "as alarm list"},
	{"defrag", `Unimplemented|unimplemented|unknown (service|method)`, "storage reuses space by itself"},
	{"move-leader 1", `Unimplemented|unimplemented|unknown (service|method)|no leader`, "one member only"},
	{"member remove 1", `Unimplemented|unimplemented|unknown (service|method)`, "one member only"},
	{"auth status", `Unimplemented|unimplemented|unknown (service|method)`, "no users yet"},
	{"user list", `Unimplemented|unimplemented|unknown (service|method)`, "no users yet"},
	{"role list", `Unimplemented|unimplemented|unknown (service|method)`, "no users yet"},
	{"downgrade validate 3.6", `invalid downgrade target version`, "there is no other version to go to"},
}

type side struct {
	name, addr, lease, member, scratch string
	server                             *launch.Member
}

// noResult is the code of a command that did not start, or that hangs.
const noResult = -1

type result struct {
	code           int
	stdout, stderr string
}

var (
	etcdctl   string
	etcdutl   string
	verbose   bool
	selfcheck bool
)

func main() {
	refCmd := flag.String("ref-cmd", os.Getenv("REF_CMD"), "command that starts a fresh reference; a path alone is an etcd binary (env REF_CMD)")
	subjectCmd := flag.String("subject-cmd", os.Getenv("SUBJECT_CMD"), "the same for the subject (env SUBJECT_CMD)")
	flag.StringVar(&etcdctl, "etcdctl", os.Getenv("ETCDCTL"), "path of the etcdctl binary (env ETCDCTL)")
	flag.StringVar(&etcdutl, "etcdutl", os.Getenv("ETCDUTL"), "path of the etcdutl binary (env ETCDUTL)")
	flag.BoolVar(&selfcheck, "selfcheck", false, "prove that a difference is noticed: the subject is asked to write another value, and the script must fail")
	flag.BoolVar(&verbose, "v", false, "print the reference's output")
	only := flag.String("only", "", "run only the scripts whose name matches; notserved is the table's")
	flag.Parse()
	code, err := run(*refCmd, *subjectCmd, *only)
	if err != nil {
		fmt.Fprintln(os.Stderr, "ctl:", err)
		code = 2
	}
	os.Exit(code)
}

func run(refCmd, subjectCmd, only string) (int, error) {
	if etcdctl == "" || etcdutl == "" || refCmd == "" || subjectCmd == "" {
		return 2, errors.New("-etcdctl, -etcdutl, -ref-cmd and -subject-cmd are needed")
	}
	wanted, err := regexp.Compile(only)
	if err != nil {
		return 2, err
	}
	scratch, err := os.MkdirTemp("", "ctl")
	if err != nil {
		return 2, err
	}
	defer os.RemoveAll(scratch)
	passed, failed := 0, 0
	var (
		mu    sync.Mutex
		group sync.WaitGroup
	)
	count := func(script, name, problem string) {
		mu.Lock()
		defer mu.Unlock()
		if problem == "" {
			passed++
			return
		}
		failed++
		fmt.Printf("FAIL %s: %s\nrepeat: -only '^%[1]s$'\n  %[3]s\n", script, name, strings.TrimSpace(problem))
	}
	// Each script gets two new servers, so that a difference in revisions does not affect the other
	// scripts. Much of its time is spent waiting for them, so several scripts run at once.
	slots := make(chan struct{}, 3)
	play := func(script string, body func(ref, sub *side)) {
		if wanted.MatchString(script) {
			slots <- struct{}{}
			group.Go(func() {
				if err := withPair(refCmd, subjectCmd, filepath.Join(scratch, script), body); err != nil {
					count(script, "start", err.Error())
				}
				<-slots
			})
		}
	}
	for _, s := range scripts {
		play(s.name, func(ref, sub *side) {
			for _, step := range s.steps {
				count(s.name, step.program()+" "+step.args, compare(ref, sub, step))
			}
		})
	}
	play("notserved", func(ref, sub *side) {
		for _, entry := range notServed {
			count("notserved", "etcdctl "+entry.args, refusal(ref, sub, entry.args, entry.expectation))
		}
	})
	group.Wait()
	if selfcheck {
		fmt.Printf("%d differences noticed\n", failed)
		passed, failed = min(failed, 1), 1-min(failed, 1)
	}
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	if failed > 0 || passed == 0 {
		return 1, nil
	}
	return 0, nil
}

func (s step) program() string {
	if s.utl {
		return "etcdutl"
	}
	return "etcdctl"
}

func withPair(refCmd, subjectCmd, scratch string, body func(ref, sub *side)) error {
	var sides []*side
	for _, each := range []struct{ name, command string }{{"reference", refCmd}, {"subject", subjectCmd}} {
		command := each.command
		if !launch.IsEtcd(command) && !strings.Contains(command, "{peer}") {
			// After `member add`, a lone member listens for peers. Hundreds of steps log in, and a
			// debug build needs seconds for a password with the default cost.
			command += " --peer-listen {ip}:{peer} --bcrypt-cost 4"
		}
		dir := filepath.Join(scratch, each.name)
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
		server, err := launch.Start(command, filepath.Join(dir, "data"))
		if err != nil {
			return fmt.Errorf("%s: %w", each.name, err)
		}
		defer server.Kill()
		sides = append(sides, &side{name: each.name, addr: server.Addr(), scratch: dir, server: server})
	}
	body(sides[0], sides[1])
	return nil
}

func compare(ref, sub *side, s step) string {
	var want, got result
	var group sync.WaitGroup
	group.Go(func() { want = ref.call(s) })
	group.Go(func() { got = sub.call(s) })
	group.Wait()
	if s.loose {
		want.stdout, got.stdout = fieldsOnly(want.stdout), fieldsOnly(got.stdout)
	}
	if verbose {
		fmt.Printf("%s %s: exit %d\n%s%s", s.program(), s.args, want.code, want.stdout, want.stderr)
	}
	if want == got && got.code != noResult {
		return ""
	}
	return fmt.Sprintf("\n  reference: exit %d\n%s%s\n  subject: exit %d\n%s%s", want.code, want.stdout, want.stderr, got.code, got.stdout, got.stderr)
}

func refusal(ref, sub *side, args, expectation string) string {
	s := step{args: args, loose: true}
	want, got := ref.call(s), sub.call(s)
	same := want.code == got.code && fieldsOnly(want.stdout) == fieldsOnly(got.stdout) && want.stderr == got.stderr
	if same {
		return ""
	}
	if matched, _ := regexp.MatchString(expectation, got.stderr+got.stdout); matched && got.code != 0 {
		return ""
	}
	return fmt.Sprintf("neither as the reference nor refused by /%s/: exit %d\n%s%s", expectation, got.code, got.stdout, got.stderr)
}

// call runs etcdctl once, and hides values that always differ between servers.
func (s *side) call(st step) result {
	if st.beside != "" {
		// Wait for the watchers of earlier steps to end, so that they are not mistaken for this
		// step's.
		if err := s.server.AwaitWatchers(0); err != nil {
			return result{code: noResult, stderr: err.Error()}
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	cmd := s.command(ctx, st.args)
	if st.utl {
		// etcdutl has no endpoints.
		cmd = exec.CommandContext(ctx, etcdutl, cmd.Args[3:]...)
	}
	if st.stdin != "" {
		cmd.Stdin = strings.NewReader(st.stdin)
	}
	out := &lineCounter{reached: make(chan struct{}), want: st.lines}
	var stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = out, &stderr
	if err := cmd.Start(); err != nil {
		return result{code: noResult, stderr: err.Error()}
	}
	ended := make(chan struct{})
	go func() {
		_ = cmd.Wait()
		close(ended)
	}()
	var beside *exec.Cmd
	besideOut := &lineCounter{reached: make(chan struct{}), want: 1}
	if st.beside != "" {
		if err := s.server.AwaitWatchers(1); err != nil {
			return result{code: noResult, stderr: err.Error()}
		}
		beside = s.command(ctx, st.beside)
		beside.Stdout = besideOut
		_ = beside.Start()
	}
	code := 0
	if st.lines > 0 {
		select {
		case <-out.reached:
		case <-ended:
			code = cmd.ProcessState.ExitCode()
		case <-ctx.Done():
			code = noResult
		}
		// After an interrupt, lock and elect release what they hold.
		_ = cmd.Process.Signal(os.Interrupt)
		<-ended
	} else {
		<-ended
		code = cmd.ProcessState.ExitCode()
	}
	if beside != nil {
		// The watcher may see a change before the command that made it ends. An interrupted elect would
		// then leave its key.
		select {
		case <-besideOut.reached:
		case <-ctx.Done():
		}
		_ = beside.Process.Signal(os.Interrupt)
		_ = beside.Wait()
	}
	stdout := out.text(st.lines)
	if found := regexp.MustCompile(`lease ([0-9a-f]+) granted`).FindStringSubmatch(stdout); found != nil {
		s.lease = found[1]
	}
	if found := regexp.MustCompile(`Member\s+([0-9a-f]+) added`).FindStringSubmatch(stdout); found != nil {
		s.member = found[1]
	}
	words := stderr.String()
	if st.utl {
		// Keep only the error: the rest is a log that contains addresses of the process.
		_, words, _ = strings.Cut(words, "Error: ")
	}
	return result{code: code, stdout: s.hide(stdout), stderr: s.hide(words)}
}

func (s *side) command(ctx context.Context, args string) *exec.Cmd {
	args = strings.NewReplacer("{lease}", s.lease, "{member}", s.member, "{addr}", s.addr, "{scratch}", s.scratch).Replace(args)
	if selfcheck && s.name == "subject" {
		args = strings.ReplaceAll(args, "put k one", "put k spoiled")
	}
	cmd := exec.CommandContext(ctx, etcdctl, append([]string{"--endpoints", s.addr}, strings.Fields(args)...)...)
	cmd.Env = append(os.Environ(), "ETCDCTL_API=3", "ETCDCTL_DIAL_TIMEOUT=1m", "ETCDCTL_COMMAND_TIMEOUT=1m")
	return cmd
}

var hidden = []struct {
	pattern *regexp.Regexp
	with    string
}{
	{regexp.MustCompile(`"(cluster_id|member_id|raft_term|lease|ID|leader)":\d+`), `"$1":0`},
	{regexp.MustCompile(`"(ClusterID|MemberID|RaftTerm|Lease)" : \d+`), `"$1" : 0`},
	{regexp.MustCompile(`TTL\((\d+)s\)`), "TTL($1)"}, // a granted TTL is compared, unlike other times
	{regexp.MustCompile(`\d+(\.\d+)?(ms|µs|s)\b`), "TIME"},
	{regexp.MustCompile(`\{"level".*\n?`), ""},       // the client's own log, with the time and source line
	{regexp.MustCompile(` *[0-9a-f]{12,16}`), " ID"}, // padded to 16 characters
}

func (s *side) hide(text string) string {
	text = strings.ReplaceAll(text, s.addr, "ADDR")
	text = strings.ReplaceAll(text, s.scratch, "SCRATCH")
	for _, h := range hidden {
		text = h.pattern.ReplaceAllString(text, h.with)
	}
	return text
}

// fieldsOnly keeps the names of fields without their values: the types of JSON, the names of
// "fields" output, the heading of a table, and the number of values in plain lines.
func fieldsOnly(text string) string {
	var parsed any
	if err := json.Unmarshal([]byte(text), &parsed); err == nil {
		return typeOf(parsed)
	}
	var out strings.Builder
	heading := true
	for line := range strings.Lines(text) {
		name, _, quoted := strings.Cut(line, " : ")
		switch {
		case quoted:
			fmt.Fprintln(&out, name)
		case strings.Contains(line, "│") || strings.Contains(line, "|"):
			if heading {
				fmt.Fprintln(&out, strings.Join(strings.Fields(line), " "))
			}
			heading = false
		case strings.ContainsAny(line, "─+"):
		default:
			fmt.Fprintf(&out, "%d values\n", strings.Count(line, ", ")+1)
		}
	}
	return out.String()
}

func typeOf(value any) string {
	switch v := value.(type) {
	case map[string]any:
		var fields []string
		for name, child := range v {
			fields = append(fields, name+":"+typeOf(child))
		}
		slices.Sort(fields)
		return "{" + strings.Join(fields, " ") + "}"
	case []any:
		if len(v) == 0 {
			return "[]"
		}
		return "[" + typeOf(v[0]) + "]"
	default:
		return fmt.Sprintf("%T", v)
	}
}

// lineCounter collects output, and signals when it has enough lines.
type lineCounter struct {
	mu      sync.Mutex
	buffer  bytes.Buffer
	want    int
	reached chan struct{}
	done    bool
}

func (l *lineCounter) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.buffer.Write(p)
	lines := bytes.Count(l.buffer.Bytes(), []byte("\n"))
	if l.want > 0 && lines >= l.want && !l.done {
		l.done = true
		close(l.reached)
	}
	return len(p), nil
}

// text returns the output up to the requested number of lines. How many more lines arrive before
// the command ends depends on timing.
func (l *lineCounter) text(lines int) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := strings.SplitAfter(l.buffer.String(), "\n")
	if lines > 0 && len(all) > lines {
		all = all[:lines]
	}
	return strings.Join(all, "")
}
