// Package credentials reads the credentials of a keystore from a file.
package credentials

import (
	"cmp"
	"errors"
	"fmt"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/textfile"
)

// envAWSProfile is the variable that names a profile of ~/.aws/credentials.
const envAWSProfile = "AWS_PROFILE"

// Read puts the credentials for a type of keystore into f. Errors name the file by its flag.
func Read(i *command.Invocation, flag, path, keystoreType string, f *client.KeystoreFields) error {
	text, err := i.ReadText(path)
	if err != nil {
		return fmt.Errorf("%s: %w", flag, err)
	}
	switch lines := textfile.Lines(text); {
	case keystoreType == client.KeystoreAWS:
		f.AccessKeyID, f.SecretAccessKey, err = accessKey(i, flag, text)
	case keystoreType == client.KeystorePKCS11:
		f.PIN, err = i.ExistingPIN(path, text)
	case len(lines) != 1:
		err = i.UsageErrorf("%s has %s, and needs 1: the API key", flag, command.Plural(len(lines), "line"))
	default:
		f.APIKey = textfile.Trim(lines[0])
	}
	return err
}

// accessKey returns the access key of AWS in a text. It chooses among several profiles as the tools
// of AWS do.
func accessKey(i *command.Invocation, flag string, text []byte) (id, secret string, err error) {
	key, err := textfile.ParseAccessKey(text, cmp.Or(i.Streams.Env(envAWSProfile), "default"))
	switch {
	case errors.Is(err, textfile.ErrSeveralAccessKeys):
		return "", "", i.UsageErrorf("%s %v: leave only one, or set %s to the name of a profile in the file", flag, err, envAWSProfile)
	case err != nil:
		return "", "", i.UsageErrorf("%s %v", flag, err)
	case key.SessionToken != "":
		return "", "", i.UsageErrorf("%s has temporary credentials with a session token, which would expire: give the access key of an IAM user", flag)
	case key.Profile != "":
		i.Infof("The access key is that of the profile %s.", key.Profile)
	}
	return key.ID, key.Secret, nil
}
