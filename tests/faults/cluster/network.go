package main

import (
	"fmt"
	"net"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"tenure.dev/tests/harness/launch"
)

// network is a star. Each member has a network namespace, the clients use the one of this process,
// and a router connects them. Rules of the router drop packets of one direction between two nodes,
// and neither of them notices.
type network struct {
	members int
	router  string
	names   []string
	cut     cuts
	sockets []net.PacketConn // one per namespace, the clients' last; used to test which nodes can reach each other
	arrived []atomic.Uint64  // [to*nodes+from]: the newest probe that has arrived
	probe   uint64
}

// cuts contains the blocked directions: cuts[from][to]. The clients are the last node.
type cuts [][]bool

const probePort = 7

func noCuts(members int) cuts {
	c := make(cuts, members+1)
	for i := range c {
		c[i] = make([]bool, members+1)
	}
	return c
}

// both blocks both directions between a and b.
func (c cuts) both(a, b int) { c[a][b], c[b][a] = true, true }

func nodeIP(i int) string { return fmt.Sprintf("10.77.%d.2", i+1) }

func newNetwork(members int) (*network, error) {
	n := &network{members: members, router: fmt.Sprintf("tenure-%d-router", os.Getppid()), cut: noCuts(members)}
	// Namespace names live in a private mount, so they are invisible to other processes.
	if err := unix.Mount("none", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return nil, fmt.Errorf("making mounts private: %w", err)
	}
	if err := unix.Mount("proc", "/proc", "proc", 0, ""); err != nil {
		return nil, fmt.Errorf("mounting /proc: %w", err)
	}
	if err := os.MkdirAll("/run/netns", 0o755); err != nil {
		return nil, err
	}
	if err := unix.Mount("none", "/run/netns", "tmpfs", 0, ""); err != nil {
		return nil, fmt.Errorf("mounting /run/netns: %w", err)
	}
	if err := run("", "ip", "link", "set", "lo", "up"); err != nil {
		return nil, err
	}
	if err := n.addNamespace(n.router); err != nil {
		return nil, err
	}
	if err := n.within(n.router, func() error { return os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("1"), 0o644) }); err != nil {
		return nil, err
	}
	for i := range members {
		name := fmt.Sprintf("tenure-%d-n%d", os.Getppid(), i)
		n.names = append(n.names, name)
		if err := n.addNamespace(name); err != nil {
			return nil, err
		}
		if err := n.connect(i, name); err != nil {
			return nil, err
		}
	}
	if err := n.connect(members, ""); err != nil {
		return nil, err
	}
	return n, n.listen()
}

func (n *network) addNamespace(name string) error {
	if err := run("", "ip", "netns", "add", name); err != nil {
		return err
	}
	return run("", "ip", "-n", name, "link", "set", "lo", "up")
}

// connect connects a namespace with the router. An empty name means the namespace of the clients.
func (n *network) connect(i int, name string) error {
	prefix := strings.TrimSuffix(nodeIP(i), "2")
	end, here := fmt.Sprintf("v%d", i), []string{}
	peer := []string{"peer", "name", "eth0"}
	if name != "" {
		here = []string{"-n", name}
		peer = append(peer, "netns", name)
	} else {
		// Create the pair here and move one end to the router, because this namespace has no name.
		if err := run("", "ip", "link", "add", "name", "eth0", "type", "veth", "peer", "name", end, "netns", n.router); err != nil {
			return err
		}
	}
	if name != "" {
		add := append([]string{"-n", n.router, "link", "add", "name", end, "type", "veth"}, peer...)
		if err := run("", "ip", add...); err != nil {
			return err
		}
	}
	router := fmt.Sprintf("address add %s1/24 dev %s\nlink set %s up\n", prefix, end, end)
	if err := run(router, "ip", "-n", n.router, "-batch", "-"); err != nil {
		return err
	}
	node := fmt.Sprintf("address add %s2/24 dev eth0\nlink set eth0 up\nroute add default via %s1\n", prefix, prefix)
	return run(node, "ip", append(here, "-batch", "-")...)
}

// within runs f on a new thread in the namespace. Sockets and processes that it opens stay there.
func (n *network) within(name string, f func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread ends with f and is not used again
		done <- enter(name, f)
	}()
	return <-done
}

func enter(name string, f func() error) error {
	handle, err := os.Open("/run/netns/" + name)
	if err != nil {
		return err
	}
	defer handle.Close()
	if err := unix.Setns(int(handle.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("entering %s: %w", name, err)
	}
	return f()
}

func (n *network) listen() error {
	nodes := n.members + 1
	n.sockets, n.arrived = make([]net.PacketConn, nodes), make([]atomic.Uint64, nodes*nodes)
	for i := range nodes {
		open := func() error {
			socket, err := net.ListenPacket("udp4", fmt.Sprintf("%s:%d", nodeIP(i), probePort))
			n.sockets[i] = socket
			return err
		}
		var err error
		if i < n.members {
			err = n.within(n.names[i], open)
		} else {
			err = open()
		}
		if err != nil {
			return err
		}
		go n.receive(i)
	}
	return nil
}

func (n *network) receive(to int) {
	buffer := make([]byte, 64)
	for {
		size, _, err := n.sockets[to].ReadFrom(buffer)
		if err != nil {
			return
		}
		var from int
		var probe uint64
		if _, err := fmt.Sscan(string(buffer[:size]), &from, &probe); err == nil {
			n.arrived[to*(n.members+1)+from].Store(probe)
		}
	}
}

// set blocks exactly these directions. It verifies this with packets: they must arrive in every
// open direction, and in no blocked one.
func (n *network) set(wanted cuts) error {
	var batch strings.Builder
	for from := range wanted {
		for to := range wanted[from] {
			describeNetwork := 100 + from*(n.members+1) + to
			switch {
			case wanted[from][to] && !n.cut[from][to]:
				fmt.Fprintf(&batch, "rule add pref %d from %s to %s blackhole\n", describeNetwork, nodeIP(from), nodeIP(to))
			case !wanted[from][to] && n.cut[from][to]:
				fmt.Fprintf(&batch, "rule del pref %d\n", describeNetwork)
			}
		}
	}
	if batch.Len() > 0 {
		if err := run(batch.String(), "ip", "-n", n.router, "-batch", "-"); err != nil {
			return err
		}
	}
	n.cut = wanted
	return n.verify(wanted, launch.Timeout)
}

func (n *network) verify(wanted cuts, patience time.Duration) error {
	n.probe++
	nodes := n.members + 1
	deadline := time.Now().Add(patience)
	for {
		missing := ""
		for from := range nodes {
			for to := range nodes {
				if from == to {
					continue
				}
				address := &net.UDPAddr{IP: net.ParseIP(nodeIP(to)), Port: probePort}
				_, _ = n.sockets[from].WriteTo(fmt.Appendf(nil, "%d %d", from, n.probe), address)
			}
		}
		time.Sleep(40 * time.Millisecond)
		for from := range nodes {
			for to := range nodes {
				arrived := n.arrived[to*nodes+from].Load() == n.probe
				switch {
				case from == to:
				case arrived && wanted[from][to]:
					return fmt.Errorf("the network is wrong: %d still reaches %d", from, to)
				case !arrived && !wanted[from][to]:
					missing = fmt.Sprintf("the network is wrong: %d does not reach %d", from, to)
				}
			}
		}
		if missing == "" {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%s", missing)
		}
	}
}
