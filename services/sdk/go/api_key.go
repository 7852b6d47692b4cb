// Loads the API key, reloads it from its file, and attaches it to calls.

package meridian

import (
	"context"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"time"
)

const (
	apiKeyEnv     = "MERIDIAN_API_KEY"
	apiKeyFileEnv = "MERIDIAN_API_KEY_FILE"
	// Minimum interval between two reads of the key file.
	keyReloadInterval = time.Second
	// Read limit for a key file. A key is far shorter, and a path given by mistake may be an endless file.
	maxKeyFileBytes = 4096
)

var apiKeyPattern = regexp.MustCompile(`^mk_([0-9a-f]{16})_[0-9a-f]{64}$`)

const invalidKeyMessage = "invalid API key: expected mk_<16 hex digits>_<64 hex digits>, as printed by `meridian api-key create`"

// apiKey is the API key sent with each call. A key file is reloaded periodically, so keys can be rotated without a restart.
type apiKey struct {
	file string

	mu           sync.Mutex
	value        string
	checkedAt    time.Time
	reloadFailed bool
}

// newAPIKey returns nil if the credentials have no API key.
func newAPIKey(source credentials) (*apiKey, error) {
	switch {
	case source.conflictingVars != "":
		return nil, settingsError("%s are both set; unset one", source.conflictingVars)
	case source.apiKey != "":
		value := strings.TrimSpace(source.apiKey)
		if apiKeyPattern.MatchString(value) {
			return &apiKey{value: value}, nil
		}
		if _, err := os.Stat(source.apiKey); err == nil {
			return nil, settingsError("expected an API key but got a file path; to read the key from a file, set APIKeyFile or %s", apiKeyFileEnv)
		}
		return nil, settingsError("%s", invalidKeyMessage)
	case source.APIKeyFile != "":
		value, err := readAPIKey(source.APIKeyFile)
		if err != nil {
			return nil, err
		}
		return &apiKey{file: source.APIKeyFile, value: value, checkedAt: time.Now()}, nil
	}
	return nil, nil
}

func readAPIKey(path string) (string, error) {
	if key := apiKeyPattern.FindStringSubmatch(filepath.Base(path)); key != nil {
		return "", settingsError("expected a file path but got API key %s. The key may have been exposed: revoke it with `meridian api-key revoke %s`, write a new key to a file, and use that file's path",
			key[1], key[1])
	}
	file, err := os.Open(path)
	if err != nil {
		return "", fileError(path, err)
	}
	defer file.Close()
	bytes, err := io.ReadAll(io.LimitReader(file, maxKeyFileBytes))
	if err != nil {
		return "", fileError(path, err)
	}
	// Check the format first: if this is some other file, such as a certificate, its permissions do not matter.
	value := strings.TrimSpace(decodeText(bytes))
	if !apiKeyPattern.MatchString(value) {
		return "", settingsError("%s: %s", path, invalidKeyMessage)
	}
	info, err := file.Stat()
	if err != nil {
		return "", fileError(path, err)
	}
	if isExposed(path, info) {
		return "", settingsError("key file %s is readable by other users (mode %03o); run chmod 600 %s", path, info.Mode().Perm(), path)
	}
	return value, nil
}

// current returns the key, reloading the file if that is due.
func (k *apiKey) current() string {
	if k == nil {
		return ""
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.file != "" && time.Since(k.checkedAt) >= keyReloadInterval {
		k.reload()
	}
	return k.value
}

// differsFrom reloads the key file immediately and reports whether the key differs from the one that a node rejected.
func (k *apiKey) differsFrom(rejectedKey string) bool {
	if k == nil {
		return false
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.file != "" {
		k.reload()
	}
	return k.value != rejectedKey
}

func (k *apiKey) reload() {
	k.checkedAt = time.Now()
	value, err := readAPIKey(k.file)
	if err != nil {
		// Keep the previous key: the file may be partly written.
		if !k.reloadFailed {
			slog.Warn("failed to reload the API key file; still using the previous key", "error", err)
		}
		k.reloadFailed = true
		return
	}
	k.value, k.reloadFailed = value, false
}

// GetRequestMetadata adds the key to a gRPC call as a bearer token.
func (k *apiKey) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + k.current()}, nil
}

// RequireTransportSecurity returns false, because plaintext is allowed inside a VPN. Connect warns about unencrypted keys.
func (k *apiKey) RequireTransportSecurity() bool { return false }
