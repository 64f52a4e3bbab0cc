package tenure

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"tenure/internal/member"
)

func TestAllPagesOfAListHaveOneRevision(t *testing.T) {
	t.Parallel()
	at, stop, err := member.Start()
	check(t, err)
	defer stop()
	ctx, direct := t.Context(), connect(t, at)
	for i := range 7 { // a page ends after 1 MiB
		_, err := direct.Put(ctx, fmt.Sprint("k/m", i), strings.Repeat("x", 600<<10))
		check(t, err)
	}
	// Both ends change after every page, and the revision of the first page is compacted.
	var pages atomic.Int32
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: at})
	proxy.ModifyResponse = func(*http.Response) error {
		page := fmt.Sprint(pages.Add(1))
		_, err := direct.Transaction().Then(OpPut("k/a", page), OpPut("k/z", page)).Commit(ctx)
		if err == nil && page == "1" {
			newest, _ := direct.Get(ctx, "k/a")
			body := strings.NewReader(fmt.Sprintf(`{"revision": %d}`, newest.Revision))
			_, err = http.Post("http://"+at+"/v3/kv/compaction", mediaJSON, body)
		}
		return err
	}
	front := httptest.NewServer(proxy)
	defer front.Close()
	all, err := connect(t, front.URL).List(ctx, "k/")
	if err != nil || len(all) != 9 || all[0].Value != all[8].Value {
		t.Fatal(len(all), err)
	}
}
