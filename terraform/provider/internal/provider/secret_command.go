// Passes an API key's secret to a command.

package provider

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"time"
)

// pipeSecret runs a program with the secret on its standard input, where other processes cannot see it.
func pipeSecret(ctx context.Context, arguments []string, secret string, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	program := exec.CommandContext(ctx, arguments[0], arguments[1:]...)
	program.Stdin = strings.NewReader(secret)
	// A child process may keep the output open after the program has been killed.
	program.WaitDelay = 5 * time.Second
	output, err := program.CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s failed: %w\n\n%s", arguments[0], err, strings.ReplaceAll(string(output), secret, "(secret)"))
	}
	return nil
}
