package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/label"
)

// Exit codes of a command. ExitUsage is for wrong flags and arguments.
const (
	ExitDone   = 0
	ExitFailed = 1
	ExitUsage  = 2

	// Only `tumbler cluster status` has these, and `cluster exposed` and `audit show` the first.
	ExitDegraded    = 3
	ExitUnavailable = 4

	// ExitNeedsOperator ends a node that a supervisor should not start again. It is EX_CONFIG of
	// sysexits.h.
	ExitNeedsOperator = 78
)

// ExitCodeError is an error with another exit code than ExitFailed.
type ExitCodeError struct {
	Err  error
	Code int
}

func (e *ExitCodeError) Error() string { return e.Err.Error() }

func (e *ExitCodeError) Unwrap() error { return e.Err }

// Exit ends a command that has printed its result with another exit code than 0. Nothing more is
// printed.
type Exit int

func (e Exit) Error() string { return fmt.Sprintf("exit code %d", int(e)) }

// Return codes of Trusted Key Entry, for errors that the workstation finds itself.
const (
	ReturnNoAdministrator       = 32 // with reason code 32
	ReturnWrongCounter          = 163
	ReturnImprintMode           = 179
	returnBadSignature          = 192
	ReturnTooFewSignatures      = 208
	ReturnBadThreshold          = 209 // reason code 57 or 58: above the number of administrators; 66: too few would remain after a removal; 76 or 77: zero
	ReturnAdministratorExists   = 256
	ReturnUnauthorized          = 257
	ReturnTooManyAdministrators = 261
)

// UsageError means that a command was called wrongly: a flag, an argument or an answer is missing
// or invalid.
type UsageError struct {
	Problem string
	Command string // the command whose --help the message recommends; "" is tumbler itself
	Advice  string // lines that follow the message, or ""
}

func (e *UsageError) Error() string {
	return fmt.Sprintf("%s: see `%s --help`", e.Problem, cmp.Or(e.Command, "tumbler"))
}

// JSONError is an error in the JSON output.
type JSONError struct {
	Code       string `json:"code"`
	Message    string `json:"message"`
	Hint       string `json:"hint,omitempty"`
	ReturnCode int    `json:"return_code,omitempty"`
	ReasonCode int    `json:"reason_code,omitempty"`
}

// PrintError prints an error, and returns the exit code. Standard error gets FAILED and the text.
// With --output json standard output gets {"error":…} as well. If a change waits for a second user,
// the first line is WAITING FOR APPROVAL instead. The exit code is still ExitFailed, so that a
// script does not go on as if the change were made.
func PrintError(s Streams, err error, asJSON bool) int {
	if exit := Exit(0); errors.As(err, &exit) {
		return int(exit)
	}
	e := DescribeError(err)
	if asJSON {
		_ = writeJSON(s.Out, map[string]JSONError{"error": e})
	}
	if client.PendingApproval(err) != "" {
		PrintLine(s.Err, "WAITING FOR APPROVAL")
	} else {
		PrintLine(s.Err, "FAILED")
	}
	if e.ReturnCode != 0 {
		PrintLine(s.Err, "Error reported by EP11 crypto module.\nReturn code: %d\nReason code: %d", e.ReturnCode, e.ReasonCode)
		e.Message = "Error message: " + e.Message
	}
	writeMessage(s.Err, e.Message)
	writeMessage(s.Err, e.Hint)
	if e.Code == codeUsage {
		return ExitUsage
	}
	if exit, ok := errors.AsType[*ExitCodeError](err); ok {
		return exit.Code
	}
	return ExitFailed
}

// writeMessage writes a text of one or more lines, which may come from a node. Every line after the
// first is indented, so that none looks like a line of the command itself, such as OK.
func writeMessage(w io.Writer, text string) {
	if text = strings.TrimRight(text, "\n"); text != "" {
		_, _ = fmt.Fprintln(w, strings.ReplaceAll(label.EscapeLines(text), "\n", "\n  "))
	}
}

const codeUsage = "usage"

// DescribeError returns an error in the form of the JSON output. An error of a node keeps its code,
// return codes and hint.
func DescribeError(err error) JSONError {
	var (
		usage       *UsageError
		apiError    *client.Error
		kms         *client.KMSError
		unreachable *client.UnreachableError
		config      *client.ConfigError
	)
	e := JSONError{Code: "failed", Message: err.Error()}
	switch {
	case errors.As(err, &usage):
		e.Code, e.Message, e.Hint = codeUsage, usage.Error(), usage.Advice
	case errors.As(err, &apiError):
		e.Code, e.ReturnCode, e.ReasonCode = string(apiError.Code), apiError.ReturnCode, apiError.ReasonCode
		if err.Error() == apiError.Error() { // otherwise err wraps apiError, and its text already has message and hint
			e.Message, e.Hint = apiError.Message, apiError.Hint
		}
	case errors.As(err, &kms):
		e.Code = "kms_" + strconv.Itoa(kms.Status)
		if len(kms.Reasons) > 0 && kms.Reasons[0].Code != "" {
			e.Code = kms.Reasons[0].Code
		}
		e.Hint = kmsHints[e.Code]
		if e.Code == "KEY_CREATE_IMPORT_ACCESS_ERR" && strings.Contains(kms.Error(), "without an import token") {
			e.Hint = hintUseImportToken
		}
		if id := client.PendingApproval(err); id != "" {
			e.Hint = fmt.Sprintf("Nothing is changed yet. Ask another user with the role for this change to run `tumbler vault approve %s`.\n"+
				"To withdraw the change, run `tumbler vault reject %[1]s`.", ShortID(id))
		}
	case errors.As(err, &config):
		e.Code, e.Hint = "configuration", connectionHint(config.Field)
		if _, err := os.Stat(DefaultDevDir + "/env"); err == nil {
			e.Hint += "\nTo use the development cluster in this directory, first run `. " + DefaultDevDir + "/env`."
		}
	case errors.As(err, &unreachable):
		e.Code = "unreachable"
	case errors.Is(err, ErrIncomplete):
		e.Code = "incomplete"
	case errors.Is(err, client.ErrOutcomeUnknown):
		e.Code = string(client.CodeOutcomeUnknown)
	case errors.Is(err, ErrInterrupted), errors.Is(err, context.Canceled):
		e.Code = "interrupted"
	case errors.Is(err, order.ErrInvalidSignature): // the signature is in a file that was not sent to a node
		e.Code, e.ReturnCode = string(client.CodeInvalidSignature), returnBadSignature
	case errors.Is(err, order.ErrNotAdministrator):
		e.Code, e.ReturnCode = string(client.CodeUnauthorizedSigner), ReturnUnauthorized
	case errors.Is(err, order.ErrTooFewSignatures):
		e.Code, e.ReturnCode = string(client.CodeTooFewSignatures), ReturnTooFewSignatures
	}
	return e
}

// DefaultDevDir is the directory of a cluster that `tumbler dev up` creates.
const DefaultDevDir = ".dev-cluster"

func connectionHint(field string) string {
	switch field {
	case "addresses":
		return "Give --address HOST:PORT, or set TUMBLER_ADDRESS."
	case "CA file":
		return "Give --ca FILE, or set TUMBLER_CA."
	case "client certificate":
		return "Give --cert FILE and --key FILE, or set TUMBLER_CERT and TUMBLER_KEY."
	case "API key":
		return "Set TUMBLER_API_KEY, or give --api-key-file FILE."
	case "instance":
		return "Give --instance UUID, or set TUMBLER_INSTANCE."
	}
	return ""
}

// CommandPath returns the command as it is typed, without arguments and flags.
func CommandPath(c *urfave.Context) string {
	names := []string{}
	for _, l := range c.Lineage() {
		if l.Command != nil && l.Command.Name != "" {
			names = append([]string{l.Command.Name}, names...)
		}
	}
	if len(names) == 0 || names[0] != "tumbler" {
		names = append([]string{"tumbler"}, names...)
	}
	return strings.Join(names, " ")
}

// ErrInterrupted means that a signal ended the command. Errors that wrap ErrInterrupted say what
// the command had already done.
var ErrInterrupted = errors.New("interrupted")

// ErrIncomplete means that only a part of what was asked is done. Errors that wrap it say which
// part, and how the rest gets done.
var ErrIncomplete = errors.New("not complete")

// errDeclined means that the user did not answer yes to the command's question.
var errDeclined = errors.New("nothing was done: the answer was not yes")

// codeAdministrators is the code of errors with return codes that the workstation finds itself.
const codeAdministrators client.Code = "administrators"

// ReturnCodeErrorf returns an error with the return and reason code that Trusted Key Entry has for
// it.
func ReturnCodeErrorf(ret, reason int, format string, args ...any) error {
	return &client.Error{Code: codeAdministrators, Message: fmt.Sprintf(format, args...), ReturnCode: ret, ReasonCode: reason}
}
