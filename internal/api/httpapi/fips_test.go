package httpapi

import (
	"crypto/fips140"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gorilla/websocket"

	"kvd/internal/testkit"
)

func TestAWebsocketOpensInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		server := httptest.NewServer(newTestGateway(t, &services{}))
		defer server.Close()
		fips140.WithoutEnforcement(func() { // only for the client
			conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+"/v3/watch", nil)
			testkit.Must(t, err)
			r.Body.Close()
			conn.Close()
		})
	})
}
