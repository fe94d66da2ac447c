package main

import (
	"fmt"
	"regexp"
	"strings"
	"sync"

	"go.etcd.io/etcd/client/pkg/v3/logutil"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"kvd/internal/client/apiclient"
)

// newLogger returns the logger for the client library. For scripts and with --debug, it writes JSON
// lines to standard error, as etcdctl does. Otherwise it discards them. In both cases it records
// the last warning for use in hints.
func (p *program) newLogger() (*zap.Logger, *apiclient.LastWarning) {
	last := &apiclient.LastWarning{Core: zapcore.NewNopCore()}
	if p.terminal && !p.globals.debug {
		return zap.New(last), last
	}
	lines := zapcore.NewCore(
		zapcore.NewJSONEncoder(logutil.DefaultZapLoggerConfig.EncoderConfig),
		zapcore.Lock(zapcore.AddSync(p.errs)),
		clientv3.ClientLogLevel(),
	)
	return zap.New(zapcore.NewTee(lines, last), zap.AddCaller()), last
}

// secretName matches the names of environment variables that may contain a password.
var secretName = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`PAS|PW|USER|TOKEN|SECRET`) })

// warnUnknownVariables warns about environment variables that match no flag. On a terminal it
// ignores ETCDCTL_ variables, because many shell profiles set ETCDCTL_API=3.
func (p *program) warnUnknownVariables(log *zap.Logger, unknown []string) {
	for _, e := range unknown {
		// An unknown variable can still hold a secret: its name may be misspelled, or may refer to
		// a flag that has no variable, such as --dest-password.
		if name, _, _ := strings.Cut(e, "="); secretName().MatchString(name) {
			e = name + "=***"
		}
		log.Warn("unrecognized environment variable", zap.String("environment-variable", e))
		if p.terminal && strings.HasPrefix(e, envPrefixes[0]) {
			fmt.Fprintf(p.errs, "Warning: unrecognized environment variable %s; "+
				"only the flags listed by \"kvctl options\" have variables\n", e)
		}
	}
}
