// Package members starts one or more members for a test suite, optionally with TLS and users.
//
// With TLS, the certificates come from an authority that is created for this run.
package members

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"tenure.dev/tests/harness/launch"
	"tenure.dev/tests/harness/proxy"
)

// User may do everything when access control is on.
const (
	User     = "root"
	Password = "first secret"
)

// Options describe the members to start.
type Options struct {
	// Command starts a member, as described in package launch.
	Command   string
	Count     int
	Directory string
	// TLS: members have a certificate, and accept only clients with a certificate from the same
	// authority. Users: access control is on.
	TLS, Users bool
	// Port is the client port of the first member; 0 means any free port.
	Port int
	// Kills: the suite kills and restarts members, which must then keep their addresses.
	Kills bool
	// Lag is the longest delay of a message between members. Without it, a member rarely falls
	// behind, so bugs that depend on replication lag rarely show.
	Lag time.Duration
}

// Cluster contains the members that were started.
type Cluster struct {
	members launch.Cluster
	proxies []*proxy.Proxy
	users   bool
	files   *files // nil without TLS
	tls     *tls.Config
}

// Start starts the members, waits until they serve, and turns access control on if necessary.
func Start(o Options) (*Cluster, error) {
	if o.Command == "" {
		return nil, errors.New("set SUBJECT_CMD to a command that starts a member")
	}
	c := &Cluster{users: o.Users, members: launch.New(o.Command, filepath.Join(o.Directory, "data"), max(o.Count, 1))}
	flags := ""
	if o.Count > 1 && launch.IsEtcd(o.Command) {
		// etcd refuses changes of its members before they have been connected for this long.
		defer time.Sleep(6 * time.Second)
	} else if o.Count > 1 && !o.Kills {
		// Use a long election timeout: a leader that stalls for a few seconds on a busy machine
		// must stay the leader, because an election makes calls fail.
		flags += " --election-timeout 5s"
	}
	if o.TLS {
		var err error
		if c.files, err = makeFiles(filepath.Join(o.Directory, "tls")); err != nil {
			return nil, err
		}
		if c.tls, err = c.files.config(); err != nil {
			return nil, err
		}
		flags += fmt.Sprintf(" --cert-file %s --key-file %s --trusted-ca-file %s --client-cert-auth", c.files.serverCert, c.files.serverKey, c.files.authority)
	}
	if o.Users {
		// Each client logs in again, so make the check of passwords cheap.
		flags += " --bcrypt-cost 4"
	}
	for _, m := range c.members {
		m.Command, m.TLS = m.Command+flags, c.tls
		if o.Kills {
			m.Port = launch.Reserve()
		}
		if o.Lag > 0 {
			p, err := proxy.Start(fmt.Sprintf("%s:%d", m.IP, m.Peer))
			if err != nil {
				c.Close()
				return nil, err
			}
			p.Set(proxy.Faults{Jitter: o.Lag}, proxy.Faults{Jitter: o.Lag})
			c.proxies, m.Advertised = append(c.proxies, p), p.Port
		}
	}
	c.members[0].Port = cmp.Or(o.Port, c.members[0].Port)
	err := c.members.Start()
	if err == nil && o.Users {
		err = c.enableUsers()
	}
	if err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

func (c *Cluster) enableUsers() error {
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
	defer cancel()
	client, err := c.client(false)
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
	// The first login may go to any member, so wait until each has enabled access control.
	for _, m := range c.members {
		err = errors.Join(err, m.AwaitReady())
	}
	return err
}

// Endpoints returns the client addresses of the members, as URLs.
func (c *Cluster) Endpoints() (all []string) {
	for _, m := range c.members {
		all = append(all, m.URL())
	}
	return all
}

// Output returns the end of each member's log.
func (c *Cluster) Output() string { return c.members.Output() }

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

// client returns a Go client for all members. It logs in as User if login is set.
func (c *Cluster) client(login bool) (*clientv3.Client, error) {
	config := clientv3.Config{Endpoints: c.Endpoints(), TLS: c.tls, DialTimeout: launch.Timeout, Logger: zap.NewNop()}
	if login {
		config.Username, config.Password = User, Password
	}
	return clientv3.New(config)
}

// KillLeader waits for a leader, kills it with SIGKILL, and returns its index.
func (c *Cluster) KillLeader() (leader int, err error) {
	client, err := c.client(c.users)
	if err != nil {
		return 0, err
	}
	defer client.Close()
	err = launch.Until(launch.Timeout, func() error {
		for i, m := range c.members {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			status, err := client.Status(ctx, m.URL())
			cancel()
			if err == nil && status.Leader != 0 && status.Leader == status.Header.MemberId {
				leader = i
				m.Kill()
				return nil
			}
		}
		return errors.New("no member leads")
	})
	return leader, err
}

// Restart starts a member with its old data.
func (c *Cluster) Restart(i int) error { return c.members[i].Spawn() }

// Close ends all members.
func (c *Cluster) Close() {
	c.members.Kill()
	for _, p := range c.proxies {
		p.Close()
	}
}

// Files returns the certificate of the authority, and the certificate and the key of a client.
func (c *Cluster) Files() (authority, cert, key string) {
	return c.files.authority, c.files.clientCert, c.files.clientKey
}

// Certificate creates a client certificate whose common name is the name of a user.
func (c *Cluster) Certificate(user string) (cert, key string, err error) {
	cert, key = filepath.Join(c.files.directory, user+".pem"), filepath.Join(c.files.directory, user+".key")
	return cert, key, c.files.client(pkix.Name{CommonName: user}, cert, key)
}

// AddUser adds a user who may read and write keys with these prefixes, and nothing else.
func (c *Cluster) AddUser(name, password string, prefixes ...string) error {
	client, err := c.client(c.users)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), launch.Timeout)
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
	client := http.Client{Transport: &http.Transport{TLSClientConfig: c.tls}, Timeout: launch.Timeout}
	defer client.CloseIdleConnections()
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("could not grant a permission: %s", response.Status)
	}
	return nil
}
