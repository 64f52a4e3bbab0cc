package main

import (
	"context"
	"fmt"
	"math/rand/v2"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// Tests of the Auth service: a fixed sequence of calls, and random programs. Both begin and end
// without users.

func authCases() []namedCase {
	all := []namedCase{{"auth-service", authService}}
	for seed := range uint64(10) {
		all = append(all, namedCase{fmt.Sprintf("auth-rights-%d", seed), func(c *comparison) { authRights(c, seed, 150) }})
	}
	return all
}

// as makes a call with the user's token at this endpoint. An empty user sends no token.
func as(c *comparison, tokens map[*endpoint]map[string]string, user, description string, call func(context.Context, *endpoint) (proto.Message, error)) string {
	return c.both(user+": "+description, func(e *endpoint) string {
		ctx, cancel := limited()
		defer cancel()
		if token := tokens[e][user]; token != "" {
			ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
		}
		reply, err := call(ctx, e)
		if authenticated, ok := reply.(*pb.AuthenticateResponse); ok && err == nil {
			authenticated.Token = "set"
		}
		if err != nil {
			return renderError(err)
		}
		return render(reply)
	})
}

type authWorld struct {
	c      *comparison
	tokens map[*endpoint]map[string]string
}

func newAuthWorld(c *comparison) *authWorld {
	return &authWorld{c: c, tokens: map[*endpoint]map[string]string{c.ref: {}, c.sub: {}}}
}

func (w *authWorld) do(user, description string, call func(context.Context, *endpoint) (proto.Message, error)) string {
	return as(w.c, w.tokens, user, description, call)
}

// auth sends a request to the Auth service.
func (w *authWorld) auth(user string, request proto.Message) string {
	return w.do(user, string(request.ProtoReflect().Descriptor().Name())+" "+render(request), func(ctx context.Context, e *endpoint) (proto.Message, error) {
		a := pb.NewAuthClient(e.conn)
		switch r := request.(type) {
		case *pb.AuthEnableRequest:
			return a.AuthEnable(ctx, r)
		case *pb.AuthDisableRequest:
			return a.AuthDisable(ctx, r)
		case *pb.AuthUserAddRequest:
			return a.UserAdd(ctx, proto.Clone(r).(*pb.AuthUserAddRequest))
		case *pb.AuthUserGetRequest:
			return a.UserGet(ctx, r)
		case *pb.AuthUserListRequest:
			return a.UserList(ctx, r)
		case *pb.AuthUserDeleteRequest:
			return a.UserDelete(ctx, r)
		case *pb.AuthUserChangePasswordRequest:
			return a.UserChangePassword(ctx, proto.Clone(r).(*pb.AuthUserChangePasswordRequest))
		case *pb.AuthUserGrantRoleRequest:
			return a.UserGrantRole(ctx, r)
		case *pb.AuthUserRevokeRoleRequest:
			return a.UserRevokeRole(ctx, r)
		case *pb.AuthRoleAddRequest:
			return a.RoleAdd(ctx, r)
		case *pb.AuthRoleGetRequest:
			return a.RoleGet(ctx, r)
		case *pb.AuthRoleListRequest:
			return a.RoleList(ctx, r)
		case *pb.AuthRoleDeleteRequest:
			return a.RoleDelete(ctx, r)
		case *pb.AuthRoleGrantPermissionRequest:
			return a.RoleGrantPermission(ctx, r)
		case *pb.AuthRoleRevokePermissionRequest:
			return a.RoleRevokePermission(ctx, r)
		case *pb.AuthStatusRequest:
			return a.AuthStatus(ctx, r)
		}
		panic("no such request")
	})
}

// login stores the token that each endpoint returns.
func (w *authWorld) login(user, password string) string {
	return w.c.both("login "+user, func(e *endpoint) string {
		ctx, cancel := limited()
		defer cancel()
		reply, err := pb.NewAuthClient(e.conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: password})
		if err != nil {
			return renderError(err)
		}
		w.tokens[e][user] = reply.Token
		reply.Token = "set"
		return render(reply)
	})
}

// end deletes all users on both sides, in any state.
func (w *authWorld) end() {
	for _, e := range []*endpoint{w.c.ref, w.c.sub} {
		ctx, cancel := limited()
		a := pb.NewAuthClient(e.conn)
		if reply, err := a.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "root"}); err == nil {
			ctx = metadata.AppendToOutgoingContext(ctx, "token", reply.Token)
		}
		_, _ = a.AuthDisable(ctx, &pb.AuthDisableRequest{})
		if users, err := a.UserList(ctx, &pb.AuthUserListRequest{}); err == nil {
			for _, user := range users.Users {
				_, _ = a.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: user})
			}
		}
		if roles, err := a.RoleList(ctx, &pb.AuthRoleListRequest{}); err == nil {
			for _, role := range roles.Roles {
				_, _ = a.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: role})
			}
		}
		cancel()
	}
}

func addUser(name, password string) *pb.AuthUserAddRequest {
	return &pb.AuthUserAddRequest{Name: name, Password: password, Options: &authpb.UserAddOptions{}}
}

func permission(kind authpb.Permission_Type, key, end string) *authpb.Permission {
	return &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)}
}

func authService(c *comparison) {
	w := newAuthWorld(c)
	defer w.end()
	for _, request := range []proto.Message{
		&pb.AuthStatusRequest{}, &pb.AuthEnableRequest{}, &pb.AuthDisableRequest{}, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{},
		addUser("", "x"), addUser("root", "root"), addUser("root", "root"), &pb.AuthEnableRequest{},
		&pb.AuthUserGrantRoleRequest{User: "root", Role: "nothing"}, &pb.AuthUserGrantRoleRequest{User: "nobody", Role: "root"},
		&pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"},
		&pb.AuthRoleGetRequest{Role: "root"}, &pb.AuthRoleAddRequest{Name: "root"}, &pb.AuthRoleGetRequest{Role: "root"},
		&pb.AuthRoleAddRequest{Name: ""}, &pb.AuthRoleAddRequest{Name: "r"}, &pb.AuthRoleAddRequest{Name: "r"},
		&pb.AuthRoleGrantPermissionRequest{Name: "r"}, &pb.AuthRoleGrantPermissionRequest{Name: "s", Perm: permission(0, "a", "")},
		&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: permission(0, "", "")},
		&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: permission(0, "b", "a")},
		&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: permission(0, "b", "c")},
		&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: permission(1, "b", "c")},
		&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: permission(2, "x", "\x00")},
		&pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: permission(2, "a", "")},
		&pb.AuthRoleGetRequest{Role: "r"}, &pb.AuthRoleGetRequest{Role: "s"}, &pb.AuthRoleListRequest{},
		&pb.AuthRoleRevokePermissionRequest{Role: "r", Key: []byte("b")}, &pb.AuthRoleRevokePermissionRequest{Role: "s", Key: []byte("b")},
		&pb.AuthRoleRevokePermissionRequest{Role: "r", Key: []byte("b"), RangeEnd: []byte("c")}, &pb.AuthRoleGetRequest{Role: "r"},
		addUser("bob", "pw"), &pb.AuthUserAddRequest{Name: "cert", Options: &authpb.UserAddOptions{NoPassword: true}},
		&pb.AuthUserGetRequest{Name: "bob"}, &pb.AuthUserGetRequest{Name: "eve"}, &pb.AuthUserGrantRoleRequest{User: "bob", Role: "r"},
		&pb.AuthUserRevokeRoleRequest{Name: "bob", Role: "s"}, &pb.AuthUserRevokeRoleRequest{Name: "eve", Role: "r"},
		&pb.AuthUserListRequest{}, &pb.AuthStatusRequest{},
	} {
		w.auth("", request)
	}
	w.login("bob", "pw")
	w.auth("", &pb.AuthEnableRequest{})
	w.auth("", &pb.AuthEnableRequest{})
	w.auth("", &pb.AuthStatusRequest{})
	w.login("root", "wrong")
	w.login("eve", "pw")
	w.login("cert", "")
	w.login("root", "root")
	w.login("bob", "pw")
	for _, user := range []string{"", "bob", "root"} {
		for _, request := range []proto.Message{
			&pb.AuthStatusRequest{}, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{}, &pb.AuthUserGetRequest{Name: "bob"},
			&pb.AuthUserGetRequest{Name: "root"}, &pb.AuthRoleGetRequest{Role: "r"}, &pb.AuthRoleGetRequest{Role: "root"},
			&pb.AuthUserDeleteRequest{Name: "root"}, &pb.AuthRoleDeleteRequest{Role: "root"},
			&pb.AuthUserRevokeRoleRequest{Name: "root", Role: "root"}, &pb.AuthUserDeleteRequest{Name: "eve"}, &pb.AuthRoleDeleteRequest{Role: "s"},
		} {
			w.auth(user, request)
		}
		w.do(user, "LeaseGrant", func(ctx context.Context, e *endpoint) (proto.Message, error) {
			return e.lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 77, TTL: 600})
		})
		w.do(user, "MemberList", func(ctx context.Context, e *endpoint) (proto.Message, error) {
			reply, err := e.cluster.MemberList(ctx, &pb.MemberListRequest{})
			if reply != nil {
				reply.Members = nil
			}
			return reply, err
		})
	}
	for _, e := range []*endpoint{c.ref, c.sub} {
		w.tokens[e]["forger"] = "nonsense.1"
	}
	w.auth("forger", &pb.AuthUserListRequest{})
	w.auth("root", &pb.AuthUserChangePasswordRequest{Name: "bob", Password: "new"})
	w.auth("bob", &pb.AuthUserGetRequest{Name: "bob"})
	w.login("bob", "pw")
	w.login("bob", "new")
	w.auth("root", &pb.AuthRoleDeleteRequest{Role: "r"})
	w.auth("bob", &pb.AuthUserGetRequest{Name: "bob"})
	w.auth("root", &pb.AuthUserChangePasswordRequest{Name: "bob"})
	w.login("bob", "")
	w.login("bob", "new")
}

// authRights creates random roles and permissions, and calls KV, Lease and Txn as users who have
// some of them.
func authRights(c *comparison, seed uint64, ops int) {
	random := rand.New(rand.NewPCG(seed, 15))
	w := newAuthWorld(c)
	defer w.end()
	w.auth("", addUser("root", "root"))
	w.auth("", &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	users, roles := []string{"ann", "bob", "eve"}, []string{"r", "s", "t"}
	for _, user := range users {
		w.auth("", addUser(user, user))
	}
	for _, role := range roles {
		w.auth("", &pb.AuthRoleAddRequest{Name: role})
	}
	w.auth("", &pb.AuthEnableRequest{})
	for _, user := range append(users, "root") {
		w.login(user, user)
	}
	key := func() []byte { return []byte{byte('a' + random.IntN(8))} }
	span := func() ([]byte, []byte) {
		start := key()
		switch random.IntN(6) {
		case 0:
			return start, []byte{0}
		case 1, 2, 3:
			return start, []byte{start[0] + 1 + byte(random.IntN(3))}
		}
		return start, nil
	}
	var op func(depth int) *pb.RequestOp
	requests := func(depth int) []*pb.RequestOp {
		var all []*pb.RequestOp
		for range random.IntN(3) {
			all = append(all, op(depth))
		}
		return all
	}
	transaction := func(depth int) *pb.TxnRequest {
		start, end := span()
		compare := &pb.Compare{Key: start, RangeEnd: end, Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: int64(random.IntN(2))}}
		return &pb.TxnRequest{Compare: []*pb.Compare{compare}, Success: requests(depth), Failure: requests(depth)}
	}
	put := func() *pb.PutRequest {
		lease := int64(0)
		if random.IntN(4) == 0 {
			lease = int64(1 + random.IntN(3))
		}
		return &pb.PutRequest{Key: key(), Value: key(), PrevKv: random.IntN(3) == 0, Lease: lease}
	}
	op = func(depth int) *pb.RequestOp {
		start, end := span()
		switch kind := random.IntN(4); {
		case kind == 0:
			return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: start, RangeEnd: end}}}
		case kind == 1:
			return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: start, RangeEnd: end, PrevKv: random.IntN(3) == 0}}}
		case kind == 2 && depth < 2:
			return opTxn(transaction(depth + 1))
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put()}}
	}
	for range ops {
		user := append(users, "")[random.IntN(4)]
		start, end := span()
		switch random.IntN(12) {
		case 0:
			w.auth("root", &pb.AuthUserGrantRoleRequest{User: users[random.IntN(3)], Role: roles[random.IntN(3)]})
		case 1:
			w.auth("root", &pb.AuthUserRevokeRoleRequest{Name: users[random.IntN(3)], Role: roles[random.IntN(3)]})
		case 2, 3:
			perm := &authpb.Permission{PermType: authpb.Permission_Type(random.IntN(3)), Key: start, RangeEnd: end}
			w.auth("root", &pb.AuthRoleGrantPermissionRequest{Name: roles[random.IntN(3)], Perm: perm})
		case 4:
			w.auth("root", &pb.AuthRoleRevokePermissionRequest{Role: roles[random.IntN(3)], Key: start, RangeEnd: end})
		case 5:
			r := put()
			w.do(user, "Put "+render(r), func(ctx context.Context, e *endpoint) (proto.Message, error) { return e.kv.Put(ctx, r) })
		case 6:
			r := &pb.RangeRequest{Key: start, RangeEnd: end, Serializable: random.IntN(2) == 0}
			w.do(user, "Range "+render(r), func(ctx context.Context, e *endpoint) (proto.Message, error) { return e.kv.Range(ctx, r) })
		case 7:
			r := &pb.DeleteRangeRequest{Key: start, RangeEnd: end, PrevKv: random.IntN(2) == 0}
			w.do(user, "Delete "+render(r), func(ctx context.Context, e *endpoint) (proto.Message, error) { return e.kv.DeleteRange(ctx, r) })
		case 8, 9:
			r := transaction(0)
			w.do(user, "Txn "+render(r), func(ctx context.Context, e *endpoint) (proto.Message, error) { return e.kv.Txn(ctx, r) })
		case 10:
			id := int64(1 + random.IntN(3))
			w.do(user, fmt.Sprint("LeaseGrant ", id), func(ctx context.Context, e *endpoint) (proto.Message, error) {
				return e.lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600})
			})
		case 11:
			id := int64(1 + random.IntN(3))
			w.do(user, fmt.Sprint("LeaseRevoke ", id), func(ctx context.Context, e *endpoint) (proto.Message, error) {
				return e.lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})
			})
		}
	}
}
