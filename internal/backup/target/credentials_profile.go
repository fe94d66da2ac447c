package target

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"
)

// absentError means that a shared file offers no credentials, so the next one may be tried.
type absentError struct{ error }

// storedKeys returns the first keys that it finds in the environment variables, the shared
// credentials file or the shared config file.
func (p *provider) storedKeys(ctx context.Context) (credentials.Value, error) {
	if keys, err := new(credentials.EnvAWS).RetrieveWithCredContext(nil); err == nil && !keys.SignerType.IsAnonymous() {
		return keys, nil
	}
	profile := cmp.Or(os.Getenv("AWS_PROFILE"), "default")
	configSections := []string{"profile " + profile}
	if profile == "default" {
		configSections = append(configSections, profile)
	}
	var tried []string
	for _, file := range []sharedFile{
		{"AWS_SHARED_CREDENTIALS_FILE", "credentials", []string{profile}},
		{"AWS_CONFIG_FILE", "config", configSections},
	} {
		keys, err := p.profileKeys(ctx, file)
		if !errors.As(err, new(absentError)) {
			return keys, err
		}
		tried = append(tried, err.Error())
	}
	return credentials.Value{}, fmt.Errorf("there are no credentials for the bucket (profile %s: %s): "+
		"set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "+
		"or set AWS_SHARED_CREDENTIALS_FILE to a file that contains them, such as a systemd credential; "+
		"or add credentials=%s, %s or %s to the URL", profile, strings.Join(tried, "; "), webIdentity, instanceRole, containerRole)
}

// sharedFile describes one of the two AWS profile files.
type sharedFile struct {
	variable string   // environment variable that overrides the path
	name     string   // file name in ~/.aws
	sections []string // the names that the profile can have in this file
}

// profileKeys returns the profile's keys from one file, or an absentError.
func (p *provider) profileKeys(ctx context.Context, file sharedFile) (none credentials.Value, err error) {
	named := os.Getenv(file.variable)
	path := named
	if named == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return none, absentError{fmt.Errorf("neither %s nor HOME is set", file.variable)}
		}
		path = filepath.Join(home, ".aws", file.name)
	}
	text, err := p.readFile(ctx, path)
	// ProtectHome= makes the default path unreadable.
	if errors.Is(err, fs.ErrNotExist) || named == "" && errors.Is(err, fs.ErrPermission) {
		return none, absentError{err}
	}
	if err != nil {
		return none, fmt.Errorf("%s: %w", file.variable, err)
	}
	parsed, err := ini.Load(text)
	if err != nil { // the parser's error may quote a secret
		return none, fmt.Errorf("%s is not a valid AWS %s file; want [PROFILE] lines and NAME = VALUE lines", path, file.name)
	}
	for _, name := range file.sections {
		section := parsed.Section(name)
		if command := strings.TrimSpace(section.Key("credential_process").String()); command != "" {
			keys, err := runCredentialProcess(ctx, command, p.processTimeout)
			if err != nil {
				return none, fmt.Errorf("credential_process of [%s] in %s: %w", name, path, err)
			}
			return keys, nil
		}
		keys := credentials.Value{
			AccessKeyID: section.Key("aws_access_key_id").String(), SecretAccessKey: section.Key("aws_secret_access_key").String(),
			SessionToken: section.Key("aws_session_token").String(), SignerType: credentials.SignatureV4,
		}
		if keys.AccessKeyID != "" && keys.SecretAccessKey != "" {
			return keys, nil
		}
	}
	return none, absentError{fmt.Errorf("%s has no keys for it", path)}
}
