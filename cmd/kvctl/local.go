package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/pki/clientcert"
)

const defaultEndpoint = "127.0.0.1:2379"

// wantsLocalMember reports whether kvctl may use the local socket. Setting an endpoint or any TLS
// flag disables the automatic choice of the socket.
func wantsLocalMember(flags *pflag.FlagSet) bool {
	return !slices.ContainsFunc([]string{
		contextFlag, "endpoints", "discovery-srv", "cacert", "cert", "key", "insecure-skip-tls-verify", "insecure-transport",
	}, func(name string) bool { return flags.Lookup(name).Changed })
}

// errNoLocalEndpoint means that the member does not serve a path. Most paths need the built-in CA. kvd 1.15.0 responds
// in the same way if it is not a signer.
var errNoLocalEndpoint = errors.New("this host does not hold the CA keys; run the command on a host that does, " +
	"such as the one where \"kvd cluster create\" ran (a manually configured cluster has no built-in CA)")

// checkCluster fails if the command line names another cluster than the local member's. If the endpoints cannot be
// identified, it only warns, provided that the command would do no harm in the wrong cluster.
func (s *session) checkCluster(isHarmless bool) error {
	if !s.mayNameOtherCluster {
		return nil
	}
	switch err := s.CheckLocalCluster(); {
	case isHarmless && errors.Is(err, apiclient.ErrUnconfirmed):
		s.warnf("Warning: %v\n", err)
	case errors.Is(err, apiclient.ErrNotLocalCluster):
		return cli.Failf(cli.ExitBadArgs, "%w; run it on a member's host without network endpoints, "+
			"or specify the socket of an instance (--endpoints=unix:///run/kvd-NAME/kvd.sock)", err)
	case err != nil:
		return err
	default:
		s.mayNameOtherCluster = false
	}
	return nil
}

// isHarmless reports whether a request only lists something, or creates a link or join token that expires if it is not used.
func isHarmless(method, path string) bool {
	harmless := []string{"GET /certificates", "GET /policy", "GET /invitations", "POST /invitations", "POST /ui"}
	return slices.Contains(harmless, method+" "+path)
}

// askLocal is like apiclient.AskLocal, but calls checkCluster first.
func (s *session) askLocal(method, path string, request any) (status int, body []byte, err error) {
	if err := s.checkCluster(isHarmless(method, path)); err != nil {
		return 0, nil, err
	}
	ctx, cancel := s.Context()
	defer cancel()
	return apiclient.AskLocal(ctx, s.Socket(), method, path, request)
}

// callLocalAPI sends a JSON request to the admin API on the local member's socket and decodes the
// response.
func (s *session) callLocalAPI(method, path string, req, response any) error {
	status, body, err := s.askLocal(method, path, req)
	switch {
	case errors.Is(err, apiclient.ErrNotLocalCluster):
		return err
	case err != nil:
		return &cli.Error{
			Code: cli.ExitBadConnection, Err: fmt.Errorf("contact the local member: %w", err),
			Hint: "run this command as root on the host of a running member",
		}
	case status == http.StatusNotFound && path == "/certificates": // Every member with the built-in CA serves it.
		return cli.Failf(cli.ExitError, "this cluster does not use the built-in CA, because it was not created with \"kvd cluster create\"")
	case status == http.StatusNotFound || status == http.StatusMethodNotAllowed:
		return cli.Fail(cli.ExitError, errNoLocalEndpoint)
	case status == http.StatusGone:
		return clientcert.ErrKeyRevoked
	case status != http.StatusOK:
		return cli.Fail(cli.ExitError, errors.New(strings.TrimSpace(string(body))))
	}
	return json.Unmarshal(body, response)
}
