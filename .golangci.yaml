# Each linter is enabled for a stated reason. There are no linters for matters of
# taste or for complexity, which reviewers judge better. internal/testkit/structure
# enforces the import layers and the package comments.
version: "2"
# There is no timeout, because CI runs the linter only while the CPUs are otherwise idle.
linters:
  default: none
  enable:
    - bodyclose    # an unclosed body leaks its connection
    - errcheck     # ignoring an error must be explicit
    - errorlint    # == and type switches miss wrapped errors
    - fatcontext   # a context that is wrapped in a loop grows without bound
    - forbidigo    # the state machine must not read the clock
    - govet
    - ineffassign
    - misspell
    - nolintlint   # every exception names its linter and gives a reason
    - revive       # checks names, and comments on exported names
    - sloglint     # keeps log calls in one style
    - staticcheck
    - unconvert
    - unused
    - usetesting   # t.TempDir and t.Context clean up after themselves
  settings:
    errcheck:
      # These errors carry no useful information: closing a reader, closing an
      # abandoned connection, and printing to a terminal. A written file is synced
      # before it is closed, and the error from Sync is checked.
      exclude-functions:
        - (io.Closer).Close
        - (io.ReadCloser).Close
        - (*os.File).Close
        - (*os.Root).Close
        - (net.Conn).Close
        - (net.Listener).Close
        - (*net.conn).Close
        - (*google.golang.org/grpc.ClientConn).Close
        - (*go.etcd.io/etcd/client/v3.Client).Close
        - (kvd/internal/storage/store.Reader).Close
        - (*kvd/internal/storage/store.Copy).Close
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
    forbidigo:
      analyze-types: true
      forbid:
        - pattern: ^time\.(Now|Since|Until|After|Sleep|NewTimer|NewTicker|AfterFunc)$
          msg: the state machine must not read the clock; pass the time in
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      rules:
        - name: exported
        - name: package-comments
        - name: error-naming
        - name: receiver-naming
        - name: var-naming
    sloglint:
      no-mixed-args: true
    staticcheck:
      # The QF checks are editor suggestions. ST1003 duplicates revive's var-naming.
      checks: [all, "-QF*", "-ST1000", "-ST1003", "-ST1016", "-ST1020", "-ST1021", "-ST1022"]
  exclusions:
    rules:
      - path-except: internal/state/((mvcc|lease|auth|member)/)?[^/]+$
        linters: [forbidigo]
      - path: _test\.go
        linters: [bodyclose, errcheck, forbidigo]
formatters:
  enable:
    - gofumpt
    - gci
  settings:
    gofumpt:
      module-path: kvd
    gci:
      sections: [standard, default, prefix(kvd)]
issues:
  max-issues-per-linter: 0
  max-same-issues: 0
