# These linters find bugs. Linters that check only the style are off.
version: "2"
run:
  build-tags: [hashicorpmetrics, pebblegozstd]
linters:
  default: none
  enable:
    - errcheck
    - errorlint
    - exhaustive # a switch over named values, such as the states of a rotation, must name all of them
    - govet
    - ineffassign
    - misspell
    - nolintlint
    - staticcheck
    - unconvert
    - unused
    - usetesting
  settings:
    errcheck:
      # An error of Close does not matter for what was only read, for a connection, and for a
      # listener. It matters for a store, for a crypto unit, and for a file that was written.
      exclude-functions:
        - (io.Closer).Close
        - (io.ReadCloser).Close
        - (*io.PipeReader).Close
        - (*io.PipeWriter).Close
        - (*io.PipeWriter).CloseWithError
        - (net.Conn).Close
        - (*crypto/tls.Conn).Close
        - (net.Listener).Close
        - (*os.File).Close # a function that writes a file checks the errors of Sync and Close itself
        - (*github.com/cockroachdb/pebble/v2.Iterator).Close
        - (*github.com/cockroachdb/pebble/v2.Snapshot).Close
        - (github.com/cockroachdb/pebble/v2/sstable.Iterator).Close
        - (*github.com/cockroachdb/pebble/v2/sstable.Reader).Close
        - (*tumbler/fsm.View).Close
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
    exhaustive:
      default-signifies-exhaustive: false
      # The first has 27 values, and a service names only its own values of the second.
      ignore-types: ^(reflect\.Kind|tumbler/fsm\.RecordKind)$
    nolintlint:
      require-explanation: true
      require-specific: true
    staticcheck:
      # All checks, except those for the form of comments and names (ST), and for rewrites that are
      # not simpler (QF1001, QF1008).
      checks: ["all", "-ST1000", "-ST1003", "-ST1016", "-ST1020", "-ST1021", "-ST1022", "-QF1001", "-QF1008"]
  exclusions:
    rules:
      - path: _test\.go
        linters: [errcheck]
        text: '\.Close` is not checked'
      # PKCS #11 has algorithms that Go calls deprecated: DSA, encryption with PKCS #1 v1.5, and
      # curves that the standard library lacks.
      - path: ^cryptounit/mechanism/
        linters: [staticcheck]
        text: ^SA1019
      # Some tests check that a function returns an error itself, and not one that wraps it.
      - path: _test\.go
        linters: [errorlint]
        text: ^comparing with
issues:
  max-issues-per-linter: 0
  max-same-issues: 0
formatters:
  enable: [gofmt]
