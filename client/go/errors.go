package mainstay

import "errors"

// Use [errors.Is] with these errors. Each [Error] is either ErrNotExecuted or ErrIndeterminate.
var (
	// ErrNotExecuted means that the call has changed nothing, and never will.
	ErrNotExecuted = errors.New("mainstay: not executed")
	// ErrIndeterminate means that the write may have been executed, or may still be executed.
	ErrIndeterminate = errors.New("mainstay: the outcome is unknown")
	// ErrConditionFailed means that a write was not executed, because one of its conditions is not met.
	ErrConditionFailed = errors.New("mainstay: a condition is not met")
	// ErrNotFound is the result of Get for a key that does not exist.
	ErrNotFound = errors.New("mainstay: the key does not exist")
)

// An Error describes a failed call. If the call's context has ended, the Error also wraps the context's error.
type Error struct {
	Code      string `json:"code"`   // a node's error code, or TIMEOUT, CANCELED, CLOSED or CONNECTION
	Reason    string `json:"reason"` // tells apart the causes of one code, such as "user_suspended"; usually empty
	Message   string `json:"error"`
	Condition int    `json:"condition"` // with ErrConditionFailed: the index of the condition
	Version   uint64 `json:"version"`   // with ErrConditionFailed: the version of its key, or 0 if that is missing

	isIndeterminate bool
	cause           error
}

func (e *Error) Error() string {
	if e.isIndeterminate {
		return "mainstay: the write may have been executed: " + e.Message
	}
	return "mainstay: " + e.Message
}

func (e *Error) Unwrap() error { return e.cause }

func (e *Error) Is(target error) bool {
	if e.isIndeterminate {
		return target == ErrIndeterminate
	}
	return target == ErrNotExecuted || target == ErrConditionFailed && e.Code == "CONDITION_FAILED"
}

// refusedWith returns whether a call was not executed, and has this code.
func refusedWith(err error, code string) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && failure.Code == code && !failure.isIndeterminate
}
