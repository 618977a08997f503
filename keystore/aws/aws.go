// Package aws keeps managed keys in AWS KMS. Each version is a KMS key with imported material, and
// alias/NAME leads to the version in use.
//
// AWS may create a key although the caller gets no answer. So a new key is empty until it has the
// alias of its version, which only one key can have. An empty key that an interruption has left is
// used for its version, or deleted.
//
// AWS KMS is eventually consistent: a read may not show a change that AWS has confirmed. So a
// journal has the recent changes of each key, and a read counts only if it shows them all. AWS also
// has a quota for each operation, which a pacer keeps. Both end a call with a *keystore.WaitError.
package aws

import (
	"cmp"
	"context"
	"crypto/fips140"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/endpoint"
	"tumbler/keystore/objects"

	sdk "github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/middleware"
	smithyhttp "github.com/aws/smithy-go/transport/http"
)

type store struct {
	http     *endpoint.Client
	kms      *kms.Client
	strays   *strays
	journals *journals
}

// Options are the settings of a node for AWS KMS.
type Options struct {
	// Lag is how long AWS may take to show a change in every answer; 0: 12 seconds. A connection
	// waits longer for its own changes, but only this long for those that it cannot know.
	Lag time.Duration
}

const defaultLag = 12 * time.Second

var region = regexp.MustCompile(`^[a-z]{2,4}(-[a-z]{1,16}){1,3}-[0-9]{1,2}$`)

// Open returns a keystore of type keystore.TypeAWS. It does not use the network, and takes no
// credentials or settings from the environment.
func Open(policy endpoint.Policy, c keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
	return Options{}.Open(policy, c, credentials)
}

// Open is like the function Open, with these options.
func (o Options) Open(policy endpoint.Policy, c keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
	if !region.MatchString(c.Region) {
		return nil, fmt.Errorf("%w: give a region such as eu-central-1", keystore.ErrConfiguration)
	}
	if credentials.ID == "" || credentials.Secret == "" {
		return nil, fmt.Errorf("%w: give the id and the secret of an access key", keystore.ErrConfiguration)
	}
	if fips140.Enforced() && len(credentials.Secret) < 14 { // package hmac panics with a short key
		return nil, fmt.Errorf("%w: in strict FIPS mode the secret of an access key needs at least 14 characters", keystore.ErrConfiguration)
	}
	options := kms.Options{
		Region: c.Region,
		Credentials: sdk.CredentialsProviderFunc(func(context.Context) (sdk.Credentials, error) {
			return sdk.Credentials{AccessKeyID: credentials.ID, SecretAccessKey: credentials.Secret}, nil
		}),
		Retryer:    sdk.NopRetryer{}, // the pacer repeats a call, and only one that AWS has refused to begin with
		APIOptions: []func(*middleware.Stack) error{new(pacer).addTo},
	}
	if c.Endpoint != "" {
		u, err := policy.Parse("endpoint", c.Endpoint)
		if err != nil {
			return nil, err
		}
		options.BaseEndpoint = new(u.String())
	}
	client, err := policy.NewClient(c.CA)
	if err != nil {
		return nil, err
	}
	options.HTTPClient = client
	return &store{http: client, kms: kms.New(options), strays: newStrays(), journals: &journals{lag: cmp.Or(o.Lag, defaultLag)}}, nil
}

func (s *store) Close() error {
	s.http.Close()
	return nil
}

func (s *store) Ping(ctx context.Context) error {
	answer, err := s.kms.ListAliases(ctx, &kms.ListAliasesInput{Limit: new(int32(1))})
	if err == nil && answer.Aliases == nil {
		return errOtherService
	}
	return explainForAll(err)
}

func (s *store) Inspect(ctx context.Context, key keystore.Key) (keystore.Holding, error) {
	return objects.Inspect(ctx, s, key)
}

func (s *store) Apply(ctx context.Context, key keystore.Key) (keystore.Holding, error) {
	return objects.Apply(ctx, s, key)
}

// Codes of errors.
const (
	throttled = "ThrottlingException"
	notFound  = "NotFoundException"
	denied    = "AccessDeniedException"
	exists    = "AlreadyExistsException"
	badState  = "KMSInvalidStateException"
)

var (
	wrongCredentials = []string{
		"UnrecognizedClientException", "InvalidClientTokenId", "InvalidSignatureException", "SignatureDoesNotMatch", "IncompleteSignatureException",
		"ExpiredTokenException", "MissingAuthenticationTokenException",
	}
	errDenied       = errors.New("AWS answers " + denied)
	errOtherService = fmt.Errorf("%w: the answer is not from AWS KMS: check the endpoint", keystore.ErrConfiguration)
)

// codeOf returns the code with which AWS has refused a call, or "".
func codeOf(err error) string {
	if refusal, ok := errors.AsType[smithy.APIError](err); ok && endpoint.IsWord(refusal.ErrorCode()) {
		return refusal.ErrorCode()
	}
	return ""
}

// explain replaces an error of the SDK, which quotes the answer, with one that has only the call
// and the code.
func explain(err error) error {
	call, ok := errors.AsType[*smithy.OperationError](err)
	if !ok {
		return err
	}
	if wait, ok := errors.AsType[*keystore.WaitError](err); ok {
		return wait
	}
	if noAnswer, ok := errors.AsType[*endpoint.Error](err); ok {
		return fmt.Errorf("%s: %w", call.OperationName, noAnswer)
	}
	status := 0
	if answer, ok := errors.AsType[*smithyhttp.ResponseError](err); ok && answer.Response != nil && answer.Response.Response != nil {
		status = answer.HTTPStatusCode()
	}
	switch code := codeOf(err); {
	case status == 0:
		return fmt.Errorf("%s: %w: no answer in time", call.OperationName, keystore.ErrUnreachable)
	case code == throttled:
		return fmt.Errorf("%s: AWS has answered only %s for minutes: find out who else uses up this quota of the account, or raise it", call.OperationName, code)
	case status >= 500 || status == 429:
		return fmt.Errorf("%s: %w: AWS answers %d %s", call.OperationName, keystore.ErrUnreachable, status, code)
	case slices.Contains(wrongCredentials, code):
		return fmt.Errorf("%s: %w: AWS answers %s: check the access key, and the node's clock", call.OperationName, keystore.ErrConfiguration, code)
	case code == "" || code == "UnknownError":
		return fmt.Errorf("%s: %w", call.OperationName, errOtherService)
	case code == denied:
		return fmt.Errorf("%s: %w: allow kms:%[1]s for the access key", call.OperationName, errDenied)
	default:
		return fmt.Errorf("%s: AWS answers %s", call.OperationName, code)
	}
}

// explainForAll is explain for a call that is not about one key.
func explainForAll(err error) error {
	if _, isWait := errors.AsType[*keystore.WaitError](err); isWait || codeOf(err) == throttled {
		return explain(err)
	}
	if err = explain(err); err != nil && !errors.Is(err, keystore.ErrUnreachable) && !errors.Is(err, keystore.ErrConfiguration) {
		return fmt.Errorf("%w: %w", keystore.ErrConfiguration, err)
	}
	return err
}
