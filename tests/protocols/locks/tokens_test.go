package locks

import (
	"context"
	"errors"

	"github.com/hashicorp/consul/api"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// The guides in docs/moving show these functions. TestTheGuidesShowTheTestedCode compares them.

func mutexToken(ctx context.Context, client *clientv3.Client, mutex *concurrency.Mutex) (int64, error) {
	response, err := client.Get(ctx, mutex.Key())
	if err != nil {
		return 0, err
	}
	if len(response.Kvs) == 0 {
		return 0, errors.New("the lock is lost")
	}
	return response.Kvs[0].CreateRevision, nil
}

func lockToken(client *api.Client, key, session string) (int64, error) {
	pair, _, err := client.KV().Get(key, &api.QueryOptions{RequireConsistent: true})
	if err != nil {
		return 0, err
	}
	if pair == nil || pair.Session != session {
		return 0, errors.New("the lock is lost")
	}
	return int64(pair.ModifyIndex), nil
}
