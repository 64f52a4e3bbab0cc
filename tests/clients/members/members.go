// Package members starts one or more members for a test suite, optionally with TLS and users.
//
// Each member has free loopback ports, its own folder and, with TLS, a certificate from an
// authority that is created for this run. Killed members can be restarted. Another process may take
// a free port before the member uses it. Then Start fails.
package members

import (
	"context"
	"crypto/tls"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"tenure.dev/tests/etcd/launch"
)

// User may do everything when access control is on.
const (
	User     = "root"
	Password = "first secret"
)

// patience is how long members may take to start, and a majority to serve again.
const patience = 60 * time.Second

// Options describe the members to start.
type Options struct {
	// Command starts a member. {name} {dir} {port} {peer} {cluster} are replaced. The path of a
	// binary alone means the real etcd.
	Command string
	Count   int
	Folder  string
	// TLS: members have a certificate, and accept only clients with a certificate from the same
	// authority. Users: access control is on.
	TLS, Users bool
	// Port is the client port of the first member; 0 means any free port.
	Port int
	// Lag is the longest delay of a message between members.
	Lag time.Duration
}

// Cluster contains the members that were started.
type Cluster struct {
	members []*member
	users   bool
	files   *files // nil without TLS
	tls     *tls.Config
}

type member struct {
	command, dir string
	port, peer   int
	server       *launch.Server
	relay        net.Listener // nil without lag
}

// etcd returns the command that starts the real etcd.
func etcd(binary string, tls bool) string {
	scheme := "http"
	if tls {
		scheme = "https"
	}
	return strings.NewReplacer("SCHEME", scheme, "BINARY", binary).Replace("BINARY --name {name} --data-dir {dir}" +
		" --listen-client-urls SCHEME://127.0.0.1:{port} --advertise-client-urls SCHEME://127.0.0.1:{port}" +
		" --listen-peer-urls http://127.0.0.1:{peer} --initial-advertise-peer-urls http://127.0.0.1:{advertised}" +
		" --initial-cluster {cluster_urls} --log-level error")
}

// Start starts the members, waits until they serve, and turns access control on if necessary.
func Start(o Options) (*Cluster, error) {
	if o.Command == "" {
		return nil, errors.New("set SUBJECT_CMD to a command that starts a member")
	}
	c := &Cluster{users: o.Users}
	command := o.Command
	if !strings.Contains(command, " ") {
		command = etcd(command, o.TLS)
		if o.Count > 1 {
			// etcd refuses changes of its members before they have been connected for this long.
			defer func() { time.Sleep(6 * time.Second) }()
		}
	}
	if o.TLS {
		var err error
		if c.files, err = makeFiles(filepath.Join(o.Folder, "tls")); err != nil {
			return nil, err
		}
		if c.tls, err = c.files.config(); err != nil {
			return nil, err
		}
		command += fmt.Sprintf(" --cert-file %s --key-file %s --trusted-ca-file %s --client-cert-auth", c.files.serverCert, c.files.serverKey, c.files.authority)
	}
	if o.Users {
		// Each client logs in again, so make the check of passwords cheap.
		command += " --bcrypt-cost 4"
	}
	var names, urls []string
	for i := range max(o.Count, 1) {
		name := fmt.Sprintf("n%d", i)
		port, err := launch.FreePort()
		if err != nil {
			return nil, err
		}
		if i == 0 && o.Port != 0 {
			port = o.Port
		}
		peer, err := launch.FreePort()
		if err != nil {
			return nil, err
		}
		dir := filepath.Join(o.Folder, name)
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, err
		}
		m := &member{dir: filepath.Join(dir, "data"), port: port, peer: peer}
		advertised := peer
		if o.Lag > 0 {
			if advertised, err = launch.FreePort(); err != nil {
				return nil, err
			}
			if m.relay, err = lagging(advertised, peer, o.Lag); err != nil {
				return nil, err
			}
		}
		m.command = strings.NewReplacer("{name}", name, "{advertised}", strconv.Itoa(advertised)).Replace(command)
		c.members = append(c.members, m)
		names = append(names, fmt.Sprintf("%s=127.0.0.1:%d", name, advertised))
		urls = append(urls, fmt.Sprintf("%s=http://127.0.0.1:%d", name, advertised))
	}
	whole := strings.NewReplacer("{cluster}", strings.Join(names, ","), "{cluster_urls}", strings.Join(urls, ","))
	for i, m := range c.members {
		m.command = whole.Replace(m.command)
		if err := c.Restart(i); err != nil {
			c.Close()
			return nil, err
		}
	}
	if err := c.ready(); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

func (c *Cluster) ready() error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	// Each member must answer, because the next call may go to any of them.
	for i := range c.members {
		if err := c.await(ctx, i); err != nil {
			return err
		}
	}
	if !c.users {
		return nil
	}
	client, err := c.client("", "", c.Endpoints())
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.UserAdd(ctx, User, Password)
	if err == nil {
		// On some servers, the role root always exists.
		if _, err = client.RoleAdd(ctx, "root"); errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
			err = nil
		}
	}
	if err == nil {
		_, err = client.UserGrantRole(ctx, User, "root")
	}
	if err == nil {
		_, err = client.AuthEnable(ctx)
	}
	if err != nil {
		return fmt.Errorf("could not turn access control on: %w", err)
	}
	return nil
}

// await repeats a read at a member until it succeeds.
func (c *Cluster) await(ctx context.Context, i int) error {
	client, err := c.client("", "", c.Endpoints()[i:i+1])
	if err != nil {
		return err
	}
	defer client.Close()
	for {
		one, stop := context.WithTimeout(ctx, time.Second)
		_, err := client.Get(one, "ready")
		stop()
		if err == nil {
			return nil
		}
		for _, m := range c.members {
			select {
			case <-m.server.Done():
				return fmt.Errorf("a member has exited during its start; its output:\n%s", m.server.Output())
			default:
			}
		}
		if ctx.Err() != nil {
			return fmt.Errorf("no answer of member %d within %v: %w; its output:\n%s", i, patience, err, c.members[i].server.Output())
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// Endpoints returns the client addresses of the members, as URLs.
func (c *Cluster) Endpoints() []string {
	scheme := "http"
	if c.files != nil {
		scheme = "https"
	}
	var all []string
	for _, m := range c.members {
		all = append(all, fmt.Sprintf("%s://127.0.0.1:%d", scheme, m.port))
	}
	return all
}

// Environment returns the variables of etcdctl with which a suite connects to the members.
func (c *Cluster) Environment() []string {
	env := []string{"ETCDCTL_ENDPOINTS=" + strings.Join(c.Endpoints(), ",")}
	if c.files != nil {
		env = append(env, "ETCDCTL_CACERT="+c.files.authority, "ETCDCTL_CERT="+c.files.clientCert, "ETCDCTL_KEY="+c.files.clientKey)
	}
	if c.users {
		env = append(env, "ETCDCTL_USER="+User, "ETCDCTL_PASSWORD="+Password)
	}
	return env
}

// Client returns a Go client for all members, logged in as User.
func (c *Cluster) Client() (*clientv3.Client, error) {
	if c.users {
		return c.client(User, Password, c.Endpoints())
	}
	return c.client("", "", c.Endpoints())
}

func (c *Cluster) client(user, password string, endpoints []string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: endpoints, TLS: c.tls, Username: user, Password: password,
		DialTimeout: 10 * time.Second, Logger: zap.NewNop()})
}

// Leader waits for a leader, and returns its index.
func (c *Cluster) Leader() (int, error) {
	client, err := c.Client()
	if err != nil {
		return 0, err
	}
	defer client.Close()
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		for i, endpoint := range c.Endpoints() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			status, err := client.Status(ctx, endpoint)
			cancel()
			if err == nil && status.Leader != 0 && status.Leader == status.Header.MemberId {
				return i, nil
			}
		}
	}
	return 0, fmt.Errorf("no leader after %v", patience)
}

// KillLeader kills the leader with SIGKILL, and returns its index.
func (c *Cluster) KillLeader() (int, error) {
	leader, err := c.Leader()
	if err == nil {
		c.members[leader].server.Kill()
	}
	return leader, err
}

// Restart starts a member with its old folder.
func (c *Cluster) Restart(i int) error {
	m := c.members[i]
	server, err := launch.Spawn(m.command, m.dir, m.port, m.peer)
	if err == nil {
		m.server = server
	}
	return err
}

// Close ends all members.
func (c *Cluster) Close() {
	for _, m := range c.members {
		if m.server != nil {
			m.server.Kill()
		}
		if m.relay != nil {
			m.relay.Close()
		}
	}
}

// Files returns the certificate of the authority, and the certificate and the key of a client.
func (c *Cluster) Files() (authority, cert, key string) {
	return c.files.authority, c.files.clientCert, c.files.clientKey
}

// Certificate creates a client certificate whose common name is the name of a user.
func (c *Cluster) Certificate(user string) (cert, key string, err error) {
	cert, key = filepath.Join(c.files.folder, user+".pem"), filepath.Join(c.files.folder, user+".key")
	return cert, key, c.files.client(pkix.Name{CommonName: user}, cert, key)
}

// AddUser adds a user who may read and write keys with these prefixes, and nothing else.
func (c *Cluster) AddUser(name, password string, prefixes ...string) error {
	client, err := c.Client()
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	_, user := client.UserAddWithOptions(ctx, name, password, &clientv3.UserAddOptions{NoPassword: password == ""})
	_, role := client.RoleAdd(ctx, name)
	err = errors.Join(user, role)
	for _, prefix := range prefixes {
		_, granted := client.RoleGrantPermission(ctx, name, prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite))
		err = errors.Join(err, granted)
	}
	_, given := client.UserGrantRole(ctx, name, name)
	return errors.Join(err, given)
}

// MayCompact lets a role compact old revisions. In etcd, only root may do this, and its API has no
// such permission.
func (c *Cluster) MayCompact(role string) error {
	grant := fmt.Sprintf(`{"name": %q, "permission": {"kind": "history", "manage": true}}`, role)
	request, err := http.NewRequest("POST", c.Endpoints()[0]+"/v1/roles:grant", strings.NewReader(grant))
	if err != nil {
		return err
	}
	request.SetBasicAuth(User, Password)
	client := http.Client{Transport: &http.Transport{TLSClientConfig: c.tls}, Timeout: patience}
	defer client.CloseIdleConnections()
	answer, err := client.Do(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("could not grant a permission: %s", answer.Status)
	}
	return nil
}
